//! Checks values against a JSON Schema.
