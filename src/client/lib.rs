//! The client library for applications. Contains no server code and no storage engine.
//!
//! A [`Client`] talks to one region. It caches the region's nodes and shard leaders, sends each
//! call to the leader of its key, follows redirects when a leader moves, and retries what is safe
//! to retry, within the call's deadline. A [`Session`] gives one user causal consistency across
//! calls and regions. With [`ClientConfig::regions`], a client chooses among several regions by each
//! namespace's policy, and fails over between them.
//!
//! ```no_run
//! # async fn example() -> tombolo_client::Result<()> {
//! use tombolo_client::{Client, ClientConfig};
//!
//! let endpoints = vec!["127.0.0.1:7101".to_owned()];
//! let client = Client::connect(ClientConfig { endpoints, ..Default::default() }).await?;
//! let keys = client.namespace("default");
//! keys.put("greeting", "hello").await?;
//! assert_eq!(keys.get("greeting").await?.value().map(|v| &v[..]), Some(&b"hello"[..]));
//! # Ok(()) }
//! ```
//!
//! Invariants:
//! * A retried write carries the request id of its first attempt.
//! * An error reports whether a write may have been applied: [`Error::outcome_unknown`].
//! * No reply of a server makes the client panic.
//!
//! Structs with a `Default` may gain fields: build them with `..Default::default()`, and match them
//! with `..`. `docs/reference/compatibility.md` has the rules for all types.
//!
//! Modules: `client` runs a call, `router` and `health` choose its node, `patience` limits its
//! attempts with the help of `transit` and `upload`, `retry` classifies failures, `budget` limits repeats,
//! `regions` chooses its region;
//! `keyspace`, `mutate`, `commit`, `scan`, `watch`, `await_replication`, `conflicts`, `admin` and
//! `access` build the calls; `bulk` groups many writes into commits; `count`, `delete_prefix`, `touch`
//! and `lock` combine several calls; `mirror` keeps a copy from a watch; `types`, `error` and `refusal` hold the
//! results.

mod access;
mod admin;
mod attempt;
mod await_replication;
mod backup;
mod budget;
mod bulk;
mod client;
mod commit;
mod compact;
mod config;
mod conflicts;
mod count;
mod debug;
mod delete_prefix;
mod error;
mod health;
mod history;
mod in_place;
mod keyspace;
mod kv;
mod lock;
mod merge;
mod mirror;
mod mutate;
mod pages;
mod patience;
mod proxy;
mod query;
mod reconnect;
mod refusal;
mod regions;
mod regroup;
mod request_id;
mod retry;
mod router;
mod scan;
mod session;
mod token;
mod touch;
mod trace;
mod transaction;
mod transit;
mod types;
mod unchanged;
mod upload;
mod watch;

pub use admin::Admin;
pub use admin::erasure::{Erasure, Erasures};
pub use await_replication::{AwaitReplication, LaggingRegion, ReplicationStatus};
pub use bulk::{BulkWriter, FailedWrite};
pub use client::Client;
pub use commit::{Commit, CommitOutcome, FailedCheck, WriteResult};
pub use config::{ClientConfig, RegionEndpoints};
pub use conflicts::{ConflictFilter, ConflictList, Conflicts, Resolution};
pub use delete_prefix::{DeletePrefix, DeletePrefixOutcome, DeletedPage};
pub use error::{Detail, Error, Result};
pub use history::History;
pub use keyspace::{BatchGet, Delete, Get, Keyspace, Put};
pub use lock::{AcquireLock, Lock};
pub use merge::{Merged, MergedResult};
pub use mirror::{Mirror, StartMirror};
pub use mutate::{Mutate, MutateOutcome, OperationResult, Operations};
pub use query::{Hits, IndexValue, Query};
pub use refusal::PolicyRefusal;
pub use scan::{Page, Scan};
pub use session::Session;
pub use token::Token;
pub use tombolo_net::{ChannelSecurity, Security, TlsError, TlsFiles};
pub use tombolo_proto::v1 as proto;
pub use tombolo_proto::v1::RequestId;
pub use tombolo_trace::{InvalidTraceparent, TraceContext};
pub use tonic::{Code, Status, Streaming};
pub use touch::{Touch, TouchOutcome};
pub use trace::{TraceSource, in_trace};
pub use transaction::{RunTransaction, Transaction, TransactionScan};
pub use types::{
    Consistency, Dot, DotError, Entry, GetResult, HybridTime, IntoBytes, Revision, Value, Version,
    WriteOutcome,
};
pub use watch::{
    Change, ChangeGroup, ConcurrentWrites, Deletion, PreviousState, ResetReason, Watch, WatchEvent,
    WatchItem, WatchStream,
};
