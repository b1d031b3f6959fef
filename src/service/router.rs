//! The service for clients: the layers that every request passes, and the router behind them.
//!
//! The client port serves it, and the HTTP API calls it in the process.

use std::{convert::Infallible, sync::Arc};

use futures::{TryFutureExt as _, future::Either};
use tombolo_data::kv::KvApi;
use tombolo_edge::{
    access::{Access, AccessLayer},
    admission::{Admission, AdmissionService},
    advice::Adviser,
    audit::{AuditLayer, Auditor},
    backlog::BacklogService,
    gzip::GzipService,
    memory::{Arrival, Uncounted, with_stream},
    methods::MULTIPLEX,
    parts::limit_parts,
    trace::TraceLayer,
};
use tombolo_memory::{Pools, Reply};
use tombolo_proto::v1::kv_service_server::{KvServiceServer, SERVICE_NAME};
use tombolo_trace::Tracer;
use tonic::{body::Body, codegen::http, service::Routes};
use tower::{Service, ServiceBuilder, service_fn, util::MapResponseLayer};

type Request = http::Request<Body>;

/// The router behind its layers. It expects the [`tombolo_net::Caller`] of the connection in the
/// extensions of each request.
pub trait ClientService:
    Service<Request, Response = http::Response<Body>, Error = Infallible, Future: Send + 'static>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> ClientService for S
where
    S: Service<
            Request,
            Response = http::Response<Body>,
            Error = Infallible,
            Future: Send + 'static,
        >,
    S: Clone + Send + Sync + 'static,
{
}

/// The same service, whose requests and replies count in `pools` while they cross the network. The HTTP
/// API counts its own.
pub fn for_client_port(service: impl ClientService, pools: Pools) -> impl ClientService {
    let Pools { requests, replies, .. } = pools;
    ServiceBuilder::new()
        .map_request(move |request: Request| {
            let is_shared = request.uri().path() == MULTIPLEX;
            let count = if is_shared { Arrival::of_shared_stream } else { Arrival::new };
            request.map(|body| Body::new(count(&requests, body)))
        })
        .map_response(move |mut response: http::Response<Body>| {
            if response.extensions().get::<Uncounted>().is_some() {
                return response;
            }
            let memory = response.extensions_mut().remove();
            response.map(|body| Body::new(Reply::new(&replies, body, memory)))
        })
        .service(service)
}

/// Counts the pages and answers for other nodes until they are sent. Raft's messages reserve nothing, and so
/// are never ended for others.
pub fn for_raft_port(
    pools: &Pools,
) -> MapResponseLayer<impl Fn(http::Response<Body>) -> http::Response<Body> + Clone + use<>> {
    let replies = pools.replies.clone();
    MapResponseLayer::new(move |mut response: http::Response<Body>| {
        let Some(memory) = response.extensions_mut().remove() else { return response };
        response.map(|body| Body::new(Reply::new(&replies, body, Some(memory))))
    })
}

/// Calls `KvService` directly, because the general router costs several allocations for each request.
pub struct ClientRouter {
    kv: KvServiceServer<KvApi>,
    others: Routes,
}

impl ClientRouter {
    pub fn new(kv: KvServiceServer<KvApi>, others: Routes) -> Self {
        Self { kv, others: others.prepare() }
    }

    /// Adds the layers.
    pub fn with_layers(
        self,
        access: Arc<Access>,
        auditor: Arc<Auditor>,
        admission: Arc<Admission>,
        tracer: Tracer,
        tasks: tombolo_tasks::Tasks,
        message_bytes_max: usize,
    ) -> impl ClientService {
        // Both services are always ready.
        let Self { mut kv, mut others } = self;
        let router = service_fn(move |request: Request| {
            if request.uri().path().split('/').nth(1) == Some(SERVICE_NAME) {
                Either::Left(kv.call(request))
            } else {
                Either::Right(others.call(request))
            }
        });
        let layers = ServiceBuilder::new()
            .layer(AccessLayer { access, auditor: Arc::clone(&auditor), tasks: Arc::new(tasks) })
            .layer_fn(|inner| GzipService { message_bytes_max, inner })
            .map_request(limit_parts)
            .layer(TraceLayer(tracer))
            .layer(AuditLayer(auditor))
            .layer_fn(|inner| AdmissionService { admission: Arc::clone(&admission), inner })
            .map_response(with_stream);
        BacklogService::new(Arc::clone(&admission), with_advice(layers.service(router)))
    }
}

/// The same service, whose errors say whether to retry. Like the router, all layers are always ready.
fn with_advice(mut service: impl ClientService) -> impl ClientService {
    service_fn(move |mut request: Request| {
        let adviser = Adviser::of(&mut request);
        service.call(request).map_ok(move |response| adviser.advise(response))
    })
}
