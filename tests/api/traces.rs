//! Traces and the log of slow requests.
