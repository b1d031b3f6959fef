//! The HTTP/JSON API and the console.
