//! A receiver of traces that discards them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
    trace_service_server::{TraceService, TraceServiceServer},
};
use tokio::task::JoinHandle;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

/// Counts exports.
#[derive(Default)]
struct Receiver(AtomicUsize);

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        _: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

pub(crate) struct Collector {
    pub(crate) address: SocketAddr,
    receiver: Arc<Receiver>,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
}

impl Collector {
    /// # Errors
    /// If no port is free.
    pub(crate) fn start() -> std::io::Result<Self> {
        let receiver = Arc::new(Receiver::default());
        let port = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?;
        let address = port.local_addr()?;
        let service = TraceServiceServer::from_arc(Arc::clone(&receiver));
        let serving = tokio::spawn(tombolo_net::server().serve_with_incoming(service, port));
        Ok(Self { address, receiver, serving })
    }

    /// Returns the number of exports.
    pub(crate) fn stop(self) -> usize {
        self.serving.abort();
        self.receiver.0.load(Ordering::Relaxed)
    }
}
