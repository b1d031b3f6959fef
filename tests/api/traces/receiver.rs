//! An OTLP receiver that keeps what it gets.

use std::sync::{Arc, Mutex};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::{KeyValue, any_value::Value},
    trace::v1 as otlp,
};
use prost::Message as _;
use tokio::net::TcpListener;
use tombolo_client::TraceContext;
use tombolo_net::{Callers, Listener, Security};
use tombolo_testing::wait_until;
use tonic::{Request, Response, Status};

#[derive(Clone, Copy, Default)]
pub(super) enum Behavior {
    #[default]
    Accept,
    /// Responds that it has rejected every span.
    Reject,
    Hang,
}

#[derive(Clone)]
pub(super) struct Receiver {
    pub(super) address: String,
    requests: Arc<Mutex<Vec<ExportTraceServiceRequest>>>,
    behavior: Arc<Mutex<Behavior>>,
}

/// A span, and the node that has sent it.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) node: String,
    pub(super) span: otlp::Span,
}

impl Span {
    pub(super) fn attribute(&self, key: &str) -> Option<String> {
        text(&self.span.attributes, key)
    }
}

fn text(attributes: &[KeyValue], key: &str) -> Option<String> {
    match attributes.iter().find(|it| it.key == key)?.value.clone()?.value? {
        Value::StringValue(text) => Some(text),
        _ => None,
    }
}

/// The spans of one trace.
#[derive(Debug)]
pub(super) struct Trace(pub(super) Vec<Span>);

impl Trace {
    /// The span at the end of a chain of children, each given by the end of its name.
    pub(super) fn below(&self, parent: &[u8], names: &[&str]) -> Option<&Span> {
        let (name, rest) = names.split_first()?;
        let is_child =
            |it: &&Span| it.span.parent_span_id == parent && it.span.name.ends_with(name);
        let mut children = self.0.iter().filter(is_child);
        children.find_map(|it| {
            if rest.is_empty() { Some(it) } else { self.below(&it.span.span_id, rest) }
        })
    }
}

impl Receiver {
    pub(super) async fn start() -> Self {
        Self::start_with(&Security::plaintext()).await
    }

    pub(super) async fn start_with(security: &Security) -> Self {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        let receiver = Self { address, requests: Arc::default(), behavior: Arc::default() };
        let connections = Listener::new(port, security, Callers::Anyone).into_stream();
        let service = TraceServiceServer::new(receiver.clone());
        tokio::spawn(tombolo_net::server().serve_with_incoming(service, connections));
        receiver
    }

    pub(super) fn set(&self, behavior: Behavior) {
        *self.behavior.lock().unwrap() = behavior;
    }

    pub(super) fn spans(&self) -> Vec<Span> {
        let mut spans = Vec::new();
        for sent in self.requests.lock().unwrap().iter().flat_map(|it| &it.resource_spans) {
            let resource = &sent.resource.as_ref().unwrap().attributes;
            let node = text(resource, "service.instance.id").unwrap();
            assert_eq!(text(resource, "service.name").unwrap(), "tombolo");
            assert!(node.starts_with(&text(resource, "tombolo.region").unwrap()));
            let sent = sent.scope_spans.iter().flat_map(|it| it.spans.clone());
            spans.extend(sent.map(|span| Span { node: node.clone(), span }));
        }
        spans
    }

    pub(super) fn trace(&self, caller: TraceContext) -> Trace {
        Trace(self.spans().into_iter().filter(|it| it.span.trace_id == caller.trace_id()).collect())
    }

    /// Waits for a chain of spans below the caller's, and returns the last one.
    pub(super) async fn wait_for(&self, caller: TraceContext, names: &[&str]) -> Span {
        let find = || self.trace(caller).below(&caller.span_id(), names).cloned();
        wait_until(&format!("the spans {names:?} have arrived"), async || find().is_some()).await;
        find().unwrap()
    }

    /// Whether any received message contains this text.
    pub(super) fn has_seen(&self, text: &str) -> bool {
        let contains = |bytes: Vec<u8>| memchr::memmem::find(&bytes, text.as_bytes()).is_some();
        self.requests.lock().unwrap().iter().map(|it| it.encode_to_vec()).any(contains)
    }
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let behavior = *self.behavior.lock().unwrap();
        self.requests.lock().unwrap().push(request.into_inner());
        let partial_success = match behavior {
            Behavior::Accept => None,
            Behavior::Reject => {
                Some(ExportTracePartialSuccess { rejected_spans: i64::MAX, ..Default::default() })
            }
            Behavior::Hang => std::future::pending().await,
        };
        Ok(Response::new(ExportTraceServiceResponse { partial_success }))
    }
}
