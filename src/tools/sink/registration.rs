//! Makes the sink's region keep the changes after the stored position.
//!
//! A registration that fails loses nothing by itself: if the log is then trimmed too far, the feed reports a gap.

use std::{convert::Infallible, time::Duration};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use tokio::time::{Instant, sleep};
use tombolo_client::{
    Client,
    proto::{KeepChangesRequest, WatchRequest, watch_request::Start},
};
use tombolo_json::{base64, unbase64};
use tombolo_text::Warning;

use crate::{Options, lease::Lease, monitor::Monitor};

/// How often a position that has changed is registered.
const UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// How often an idle sink renews its registration.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(300);
const READER_BYTES_MAX: usize = 128;

/// A sink as a reader of the change log.
pub(crate) struct Registration<'a> {
    client: &'a Client,
    reader: String,
    watch: WatchRequest,
}

impl<'a> Registration<'a> {
    pub(crate) fn new(client: &'a Client, reader: String, namespace: &str, prefix: Bytes) -> Self {
        let watch = WatchRequest { namespace: namespace.to_owned(), prefix, ..Default::default() };
        Self { client, reader, watch }
    }

    pub(crate) fn of(client: &'a Client, options: &Options) -> Self {
        let reader = reader_name(&options.state_namespace, &options.name);
        Self::new(client, reader, &options.namespace, options.prefix.clone())
    }

    /// Registers the positions that `lease` stores.
    pub(crate) async fn follow(&self, lease: &Lease<'_>, monitor: &Monitor) -> Infallible {
        let mut registered = None;
        let mut renewal = Instant::now();
        loop {
            let token = lease.stored_token();
            if registered.as_ref() != Some(&token) || renewal <= Instant::now() {
                match self.keep(&token).await {
                    Ok(()) => {
                        registered = Some(token);
                        renewal = Instant::now() + RENEWAL_INTERVAL;
                    }
                    Err(error) => monitor.log(Warning::Retry.of(format!(
                        "the position is not registered with the change log yet: {error}"
                    ))),
                }
            }
            sleep(UPDATE_INTERVAL).await;
        }
    }

    /// Keeps the changes after a token in base64, or those from now on if it is empty.
    pub(crate) async fn keep(&self, token: &str) -> tombolo_client::Result<()> {
        let token = unbase64(token).ok().filter(|token| !token.is_empty());
        self.send(token.map(Start::ResumeToken), false).await
    }

    pub(crate) async fn release(&self) -> tombolo_client::Result<()> {
        self.send(None, true).await
    }

    async fn send(&self, start: Option<Start>, release: bool) -> tombolo_client::Result<()> {
        let watch = Some(WatchRequest { start, ..self.watch.clone() });
        let request = KeepChangesRequest { reader: self.reader.clone(), watch, release };
        Box::pin(self.client.admin().keep_changes(request)).await
    }
}

pub(crate) fn reader_name(state_namespace: &str, name: &str) -> String {
    let reader = format!("sink {state_namespace}/{name}");
    if reader.len() <= READER_BYTES_MAX {
        return reader;
    }
    format!("sink {}", base64(digest(&SHA256, reader.as_bytes()).as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_names_fit_and_differ() {
        let [one, other] = ["a", "b"].map(|end| reader_name("sinks", &("x".repeat(127) + end)));
        assert!(one != other && one.len() <= READER_BYTES_MAX);
    }
}
