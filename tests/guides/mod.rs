//! Follows the guides of the manual, as they stand on their pages.

mod commands;
mod deployment;
