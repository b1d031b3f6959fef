//! Recognizes the page with which a proxy says that it cannot reach a node.

use std::sync::Arc;
use tonic::Status;
use tonic::codegen::http;

/// Turns such a page into the failure of a connection. tonic would try to decode it as a message.
pub(crate) fn refuse_page<B>(response: http::Response<B>) -> Result<http::Response<B>, Status> {
    let code = response.status();
    if !matches!(code.as_u16(), 429 | 502..=504) || response.headers().contains_key("grpc-status") {
        return Ok(response);
    }
    let mut status = Status::unavailable("a proxy has answered instead of the node");
    status.set_source(Arc::new(std::io::Error::other(format!("HTTP status {code}"))));
    Err(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retry::{Classification, Safety, Verdict, classify};

    #[test]
    fn the_page_of_a_gateway_counts_as_a_broken_connection() {
        let page = |code: u16| http::Response::builder().status(code).body("<html>").unwrap();
        let status = refuse_page(page(502)).unwrap_err();
        let verdict = Verdict::Retry { node_failed: true, delay: None };
        let expected = Classification { verdict, no_effect: false };
        assert_eq!(classify(&status, Safety::Deduplicated), expected);
        assert!(refuse_page(page(200)).is_ok());
    }
}
