//! Traces of requests, and the times of their stages.
