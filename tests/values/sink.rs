//! `tombolo sink`.
