//! Settings of a client: plain data, no handles.

use crate::error::{Error, Result};
use crate::token::Token;
use crate::trace::TraceSource;
use std::time::Duration;

use tombolo_net::{ChannelSecurity, check_scheme};
use tombolo_text::DURATION_MAX;

/// With less, attempts would follow each other without a pause, because doubling does not raise zero.
pub(crate) const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(1);
const CONNECTIONS_PER_NODE_MAX: usize = 4096;

/// How a [`Client`](crate::Client) reaches its region, or its regions.
///
/// A time limit above 1,000 years, such as [`Duration::MAX`], counts as 1,000 years.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Nodes of *one* region, as `host:port` with an optional `http://` or `https://`; the latter
    /// needs `security`. One reachable node is enough: the client discovers the others.
    pub endpoints: Vec<String>,
    /// Instead of `endpoints`: regions of one cluster, in the order of preference. The client sends
    /// the keys of a namespace only to those that hold it, and fails over between them. It never uses
    /// other regions. Administrative calls and locks use only the first one.
    pub regions: Vec<RegionEndpoints>,
    /// Encryption, and the certificate that the nodes must have; see
    /// [`Security::of_client`](crate::Security::of_client). Default: none.
    pub security: ChannelSecurity,
    /// Identifies the client to a cluster with access control. Not needed with a certificate.
    pub token: Option<Token>,
    /// Bounds a call including its retries, [`connect`](crate::Client::connect) included, and a
    /// scan's wait for each page. Default 5 s.
    pub deadline: Duration,
    /// How long to wait for one node before a call that is safe to repeat is retried through
    /// another one; doubles with each such retry. A call that may wait in the server (`ack_regions`,
    /// causal reads, scans) waits for as long as its node answers pings within this time. Transfers
    /// over a slow link do not count. While the node answers, such retries are limited by the client's
    /// retry budget. Default 2 s.
    pub attempt_timeout: Duration,
    /// Bounds one attempt to open a connection. Default 1 s.
    pub connect_timeout: Duration,
    /// Largest request, in bytes; a larger one is not sent. Default: the highest limit that a node
    /// can have, almost 16 MiB, so that the node's own limit decides.
    pub max_message_bytes: usize,
    /// Largest reply accepted, in bytes. Far above the request limit, because one reply can carry
    /// 16 siblings for each of 128 keys. Default 192 MiB.
    pub max_reply_bytes: usize,
    /// HTTP/2 connections per node, at most 4,096. More than one helps only load generators. Default 1.
    /// Each gets a second one when a request exceeds 16 KiB.
    pub connections_per_node: usize,
    /// Called for each request, on the task that awaits it, so that the spans of the nodes become part
    /// of the application's trace. [`in_trace`](crate::in_trace) takes precedence. Default: none.
    pub trace_source: Option<TraceSource>,
}

/// A region, and addresses of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionEndpoints {
    /// The region's name in the cluster. The client sends no keys to a node with another one.
    pub name: String,
    /// As [`ClientConfig::endpoints`].
    pub endpoints: Vec<String>,
}

impl RegionEndpoints {
    pub fn new<I>(name: impl Into<String>, endpoints: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        Self { name: name.into(), endpoints: endpoints.into_iter().map(Into::into).collect() }
    }
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            regions: Vec::new(),
            security: ChannelSecurity::default(),
            token: None,
            deadline: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            max_message_bytes: tombolo_core::limits::MESSAGE_BYTES_MAX,
            max_reply_bytes: 192 << 20,
            connections_per_node: 1,
            trace_source: None,
        }
    }
}

impl ClientConfig {
    /// Checks the settings, and limits those with which the client computes.
    pub(crate) fn checked(self) -> Result<Self> {
        self.token.as_ref().map(Token::check).transpose()?;
        self.check_regions()?;
        for endpoint in &self.endpoints {
            check_scheme(endpoint, &self.security).map_err(Error::invalid)?;
        }
        Ok(Self {
            deadline: self.deadline.min(DURATION_MAX),
            attempt_timeout: self.attempt_timeout.clamp(ATTEMPT_TIMEOUT_MIN, DURATION_MAX),
            connect_timeout: self.connect_timeout.min(DURATION_MAX),
            connections_per_node: self.connections_per_node.min(CONNECTIONS_PER_NODE_MAX),
            ..self
        })
    }

    fn check_regions(&self) -> Result<()> {
        if !self.regions.is_empty() && !self.endpoints.is_empty() {
            return Err(Error::invalid("configure either `endpoints` or `regions`, not both"));
        }
        for (index, RegionEndpoints { name, endpoints }) in self.regions.iter().enumerate() {
            if name.is_empty() {
                return Err(Error::invalid("a region of the list has no name"));
            }
            if endpoints.is_empty() {
                return Err(Error::invalid(format!("region `{name}` has no endpoints")));
            }
            if self.regions[..index].iter().any(|earlier| earlier.name == *name) {
                return Err(Error::invalid(format!("region `{name}` is listed twice")));
            }
        }
        Ok(())
    }
}
