//! gRPC reflection, in both versions of its protocol.

use std::{
    sync::{Arc, LazyLock},
    task::{Context, Poll},
};

use tonic::server::NamedService;
use tonic_reflection::server::{Builder, v1, v1alpha};
use tower::{Service, ServiceExt as _, util::Oneshot};

/// Describes the services of the client port, and the messages in the details of its errors.
fn builder() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(tombolo_proto::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
}

pub(crate) fn v1() -> Lazy<v1::ServerReflectionServer<impl v1::ServerReflection>> {
    Lazy::new(|| builder().build_v1().expect("the built-in descriptors are valid"))
}

pub(crate) fn v1alpha() -> Lazy<v1alpha::ServerReflectionServer<impl v1alpha::ServerReflection>> {
    Lazy::new(|| builder().build_v1alpha().expect("the built-in descriptors are valid"))
}

/// A service that its first call builds. Decoding the descriptors is most of the work of an empty
/// node's start, and few nodes are ever asked for them.
#[derive(Clone)]
pub(crate) struct Lazy<S>(Arc<LazyLock<S>>);

impl<S> Lazy<S> {
    fn new(build: fn() -> S) -> Self {
        Self(Arc::new(LazyLock::new(build)))
    }
}

impl<S: NamedService> NamedService for Lazy<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<R> + Clone, R> Service<R> for Lazy<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Oneshot<S, R>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        S::clone(&self.0).oneshot(request)
    }
}
