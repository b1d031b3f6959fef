//! The sandbox for merge functions.
