//! Nodes that encrypt their files.
