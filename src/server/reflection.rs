//! gRPC reflection, in both versions of its protocol.

use tonic_reflection::server::{Builder, Error, v1, v1alpha};

/// Describes the services of the client port, and the messages in the details of its errors.
fn builder() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(tombolo_proto::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
}

pub(crate) fn v1() -> Result<v1::ServerReflectionServer<impl v1::ServerReflection>, Error> {
    builder().build_v1()
}

pub(crate) fn v1alpha()
-> Result<v1alpha::ServerReflectionServer<impl v1alpha::ServerReflection>, Error> {
    builder().build_v1alpha()
}
