//! Nodes that encrypt their files.

mod commands;
