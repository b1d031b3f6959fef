//! The messages and stubs that are generated from the protocol files.
//!
//! [`v1`] is the public API and follows semver; [`internal`] is the protocol between nodes. After a
//! change of a protocol file, run `UPDATE=1 cargo test -p tombolo-proto`.

#![allow(clippy::all, missing_docs, reason = "generated code")]

#[doc(hidden)]
pub mod unary;

pub use tombolo_handlers::handlers;

/// The public API.
pub mod v1 {
    include!("generated/tombolo.v1.rs");

    /// Encoded file descriptors of this package, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/tombolo.v1.binpb");

    /// The request paths of all RPCs of this package.
    pub const RPC_PATHS: &[&str] = include!("generated/tombolo.v1.paths.rs");
}

/// The protocol between nodes, also of different regions.
pub mod internal {
    pub mod v1 {
        include!("generated/tombolo.internal.v1.rs");

        /// The request paths of all RPCs of this package.
        pub const RPC_PATHS: &[&str] = include!("generated/tombolo.internal.v1.paths.rs");
    }
}
