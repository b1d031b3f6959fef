//! Finds the service of a request on the client port.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures::future::Either;
use tombolo_proto::v1::kv_service_server::{KvServiceServer, SERVICE_NAME};
use tonic::{body::Body, codegen::http, service::Routes};
use tower::Service;

use crate::KvApi;

type Request = http::Request<Body>;

/// Calls `KvService` directly, because the general router costs several allocations for each request.
#[derive(Clone)]
pub struct ClientRouter {
    kv: KvServiceServer<KvApi>,
    others: Routes,
}

impl ClientRouter {
    pub fn new(kv: KvServiceServer<KvApi>, others: Routes) -> Self {
        Self { kv, others: others.prepare() }
    }
}

impl Service<Request> for ClientRouter {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Either<
        <KvServiceServer<KvApi> as Service<Request>>::Future,
        <Routes as Service<Request>>::Future,
    >;

    /// Both are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        if request.uri().path().split('/').nth(1) == Some(SERVICE_NAME) {
            Either::Left(self.kv.call(request))
        } else {
            Either::Right(self.others.call(request))
        }
    }
}
