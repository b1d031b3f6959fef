//! Settings of the client API.

use std::time::Duration;

use tombolo_core::limits::{MESSAGE_BYTES_MAX, MESSAGE_OVERHEAD_BYTES, VALUE_BYTES_MAX};
use tombolo_settings::{KIB, Kind, MIB, Reporter, TIB, duration, integer, settings, share};

const MESSAGE_BYTES_DEFAULT: usize = 4 << 20;
/// Most concurrent scans of a node. Each pins old versions on a host of every shard.
pub const SCANS_MAX: usize = 128;

settings! {
    /// Section `[watch]`.
    pub struct WatchConfig {
        /// Changes kept for watchers after every holder has them, per namespace and shard; at most
        /// replication.change_log_bytes.
        pub history_bytes: u64 = integer(8 * MIB, 0..=1024 * TIB),
        /// How long changes beyond history_bytes are kept for watchers, `backup follow` and `undo`, within
        /// replication.change_log_bytes, and unless the disk is nearly full.
        pub history_time: Duration = duration("10m", "0s"..="3650days"),
        /// A watcher that reads nothing for this long is disconnected; it can resume.
        pub stall_timeout: Duration = duration("30s", "100ms"..="1h"),
        /// Largest number of watchers per node; more are refused with OVERLOADED.
        pub max_watchers: usize = integer(20_000, 1..=1 << 20),
    }
}

settings! {
    /// Section `[access]`.
    pub struct AccessConfig {
        /// Users with a certificate who may do everything, also create users and roles. Without any,
        /// access control is off, and everyone who reaches this node may do everything; other
        /// machines may then connect only with insecure = true.
        pub admins: Vec<String> = Kind::Names.with_default(Vec::<String>::new()),
    }
}

settings! {
    /// Section `[limits]`.
    pub struct Limits {
        /// Largest value of a key.
        pub max_value_bytes: usize = integer(MIB, 1..=VALUE_BYTES_MAX as i64),
        /// Largest request; at least 64 KiB larger than max_value_bytes. The default grows to that size.
        /// More than 16711680, which is what a log entry holds, counts as that.
        pub max_message_bytes: usize =
            integer(MESSAGE_BYTES_DEFAULT as i64, 64 * KIB..=256 * MIB),
        /// Largest number of idempotency keys that a shard remembers, each for a day; writes with further keys are refused.
        pub idempotency_keys: u64 = integer(10_000_000, 1..=1 << 32),
        /// Deadline of requests that have none.
        pub default_deadline: Duration = duration("5s", "10ms"..="1h"),
        /// Largest number of concurrent client requests; more are refused with OVERLOADED.
        pub max_in_flight: usize = integer(4096, 1..=1 << 20),
        /// Memory for large requests in flight; more are refused with OVERLOADED.
        pub request_memory_bytes: usize = share(16, Some(256 * MIB), MIB..=TIB),
        /// Memory for large replies, scans and watches; more wait for it.
        pub reply_memory_bytes: usize = share(8, Some(256 * MIB), MIB..=TIB),
        /// Largest number of open connections to the client and HTTP ports; a quarter may come from one address.
        pub max_connections: usize = integer(10_000, 16..=1 << 20),
        /// Largest number of concurrent requests of one user, if access control is on; at most half of max_in_flight.
        pub user_in_flight: Option<usize> =
            Kind::Integer { min: 1, max: 1 << 19 }.optional("half of max_in_flight", 1000),
        /// Largest number of operations of one user per second; each key of a batch counts.
        pub user_operations_per_second: Option<u64> =
            Kind::Integer { min: 1, max: 1 << 30 }.optional("unlimited", 10_000),
        /// Largest number of bytes that one user sends and receives per second; scans and watches slow down to it.
        pub user_bytes_per_second: Option<u64> =
            Kind::Integer { min: 64 * KIB, max: TIB }.optional("unlimited", 100 * MIB),
        /// Largest number of watches of one user.
        pub user_watches: Option<usize> =
            Kind::Integer { min: 1, max: 1 << 20 }.optional("half of watch.max_watchers", 1000),
        /// Largest number of running scans of one user; further ones wait.
        pub user_scans: usize = integer(64, 1..=SCANS_MAX as i64),
    }
}

impl AccessConfig {
    /// Checks the relations to other sections.
    pub fn check(&self, has_cluster_key: bool, requires_tls: bool, report: &mut Reporter<'_>) {
        if self.admins.is_empty() {
            return;
        }
        if !has_cluster_key {
            report(
                "access.admins",
                "access control needs a cluster_key, because without one, tokens of scans, watches \
                 and contexts can be forged"
                    .to_owned(),
                "set cluster_key_file",
            );
        }
        if !requires_tls {
            report(
                "access.admins",
                "access control needs TLS on all connections, because without certificates, callers \
                 cannot prove who they are"
                    .to_owned(),
                "set tls.ca, tls.cert and tls.key, and tls.mode = \"require\"",
            );
        }
    }
}

impl Limits {
    /// The limits that should be equal on all nodes of all regions, by their keys. Otherwise, a client can read a value
    /// that it cannot write back.
    pub fn shared(&self) -> std::collections::BTreeMap<String, u64> {
        [("max_value_bytes", self.max_value_bytes), ("max_message_bytes", self.request_bytes_max())]
            .map(|(key, bytes)| (format!("limits.{key}"), bytes as u64))
            .into()
    }

    /// The size of the largest request that the node accepts.
    pub fn request_bytes_max(&self) -> usize {
        match self.max_message_bytes {
            MESSAGE_BYTES_DEFAULT => MESSAGE_BYTES_DEFAULT
                .max(self.max_value_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)),
            configured => configured.min(MESSAGE_BYTES_MAX),
        }
    }

    /// Checks the relations between keys.
    pub fn check(&self, report: &mut Reporter<'_>) {
        let in_flight_max = self.max_in_flight;
        if self.user_in_flight.is_some_and(|user| in_flight_max < user.saturating_mul(2)) {
            report(
                "limits.user_in_flight",
                format!("it is more than half of limits.max_in_flight = {in_flight_max}"),
                "lower it, so that one user leaves room for others",
            );
        }
        let (message, value) = (self.request_bytes_max(), self.max_value_bytes);
        if message < value.saturating_add(MESSAGE_OVERHEAD_BYTES) {
            report(
                "limits.max_message_bytes",
                format!("{message} leaves no room for a value of limits.max_value_bytes = {value}"),
                &format!(
                    "make it at least {MESSAGE_OVERHEAD_BYTES} bytes larger than max_value_bytes"
                ),
            );
        }
    }
}
