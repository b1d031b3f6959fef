//! Certificates in directories and on servers.

mod addresses;
mod directory;
mod released;
mod server;
mod verification;
