//! The rule `json`.
