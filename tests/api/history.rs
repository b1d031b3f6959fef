//! The history of a key, and reviews of conflicts.
