//! The JSON form of the public API.
