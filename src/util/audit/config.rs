//! Settings of the audit log.

use std::time::Duration;

use tombolo_settings::{Kind, MIB, TIB, duration, integer, settings};

settings! {
    /// Section `[audit]`.
    pub struct AuditConfig {
        /// Whether this node records operator commands and refused calls in DATA_DIR/audit.
        pub enabled: bool = Kind::Bool.with_default(true),
        /// Namespaces whose reads and writes are also recorded.
        pub data_namespaces: Vec<String> = Kind::Names.with_default(Vec::<String>::new()),
        /// Size of the audit log; the oldest lines are deleted first.
        pub max_bytes: u64 = integer(256 * MIB, MIB..=TIB),
        /// How long lines are kept.
        pub keep: Duration = duration("90days", "1h"..="10years"),
    }
}
