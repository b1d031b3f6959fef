//! The response of internal ports to client requests: the purpose of the port, and the client
//! address. Without it, a client that connects to the wrong port would only see "unimplemented".

use crate::reason::Reason;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Response};
use tonic::Status;
use tonic::service::Routes;

/// An internal port.
#[derive(Clone, Debug)]
pub struct WrongPort {
    /// Completes "this is the … port".
    pub name: &'static str,
    /// The address at which this node serves clients.
    pub client_address: String,
}

impl WrongPort {
    /// Refuses all requests for which `routes` has no service.
    pub fn guard(self, routes: Routes) -> Routes {
        routes.into_axum_router().fallback(async move || self.response()).into()
    }

    /// The refusal as a gRPC response without a message.
    pub fn response(&self) -> Response<Body> {
        self.status().into_http()
    }

    pub fn status(&self) -> Status {
        let Self { name, client_address } = self;
        let message = format!("this is the {name} port; clients connect to {client_address}");
        Reason::WrongPort.status(message, &[("client_address", client_address.clone())])
    }
}

/// Whether a request on an HTTP port comes from a gRPC client.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
