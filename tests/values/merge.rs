//! Merge functions.
