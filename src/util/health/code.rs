//! The kinds of problems. Their names are part of the API: new ones may be added, but none changes.

use tombolo_proto::v1::{Problem, ProblemSubject, Severity};

macro_rules! codes {
    ($($variant:ident $name:literal $severity:ident $page:literal,)*) => {
        /// The kind of a problem.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $($variant,)*
        }

        impl Code {
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            const fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)* }
            }

            /// The page that says what to do.
            pub const fn runbook(self) -> &'static str {
                match self { $(Self::$variant => concat!("docs/operate/", $page, ".md"),)* }
            }
        }
    };
}

// Columns: variant, name, usual severity, page.
codes! {
    NodeUnreachable "NODE_UNREACHABLE" Error "runbooks/node-loss",
    NodeNotReady "NODE_NOT_READY" Error "maintenance",
    NodeDrained "NODE_DRAINED" Error "maintenance",
    DiskLow "DISK_LOW" Critical "runbooks/disk-full",
    ClockOutside "CLOCK_OUTSIDE" Error "runbooks/clock",
    ClockUndecided "CLOCK_UNDECIDED" Error "runbooks/clock",
    CertificateNotLoaded "CERTIFICATE_NOT_LOADED" Error "runbooks/certificate",
    CertificateExpiring "CERTIFICATE_EXPIRING" Error "runbooks/certificate",
    MasterKeyUnavailable "MASTER_KEY_UNAVAILABLE" Error "runbooks/encryption",
    KeyRenewalFailing "KEY_RENEWAL_FAILING" Warning "runbooks/encryption",
    NodeNotEncrypted "NODE_NOT_ENCRYPTED" Warning "encrypt-region",
    NodeNetworkSlow "NODE_NETWORK_SLOW" Warning "slow",
    TaskFailing "TASK_FAILING" Error "runbooks/task-failing",
    DataDamaged "DATA_DAMAGED" Error "runbooks/damage",
    DataHealed "DATA_HEALED" Warning "runbooks/damage",
    ShardNoLeader "SHARD_NO_LEADER" Critical "runbooks/no-quorum",
    ShardFailed "SHARD_FAILED" Error "runbooks/damage",
    ReplicasDiffer "REPLICAS_DIFFER" Critical "runbooks/damage",
    RecordsLost "RECORDS_LOST" Critical "runbooks/damage",
    CommitsStuck "COMMITS_STUCK" Error "runbooks/commits-stuck",
    RegionUnreachable "REGION_UNREACHABLE" Critical "runbooks/link-down",
    RegionDegraded "REGION_DEGRADED" Error "runbooks/link-down",
    RegionJoining "REGION_JOINING" Error "add-region",
    RegionRecovering "REGION_RECOVERING" Error "recover-region",
    RegionRegressed "REGION_REGRESSED" Critical "runbooks/membership",
    RegionFenced "REGION_FENCED" Error "runbooks/region-loss",
    SingleCopy "SINGLE_COPY" Critical "runbooks/membership",
    RegionClockAhead "REGION_CLOCK_AHEAD" Error "runbooks/clock",
    ClusterKeyDiffers "CLUSTER_KEY_DIFFERS" Error "cluster-key",
    LimitsDiffer "LIMITS_DIFFER" Warning "add-region",
    AccessControlMissing "ACCESS_CONTROL_MISSING" Critical "enable-access",
    CatalogBlocked "CATALOG_BLOCKED" Error "runbooks/catalog",
    CatalogCollision "CATALOG_COLLISION" Critical "runbooks/catalog",
    BackupFailed "BACKUP_FAILED" Warning "runbooks/backup-old",
    TwoVoters "TWO_VOTERS" Warning "runbooks/grow",
    ReplicasMissing "REPLICAS_MISSING" Warning "runbooks/placement",
    MovesBlocked "MOVES_BLOCKED" Warning "runbooks/placement",
    MovesPaused "MOVES_PAUSED" Warning "runbooks/placement",
    ZoneMissing "ZONE_MISSING" Warning "runbooks/scale-out",
    ZoneMajority "ZONE_MAJORITY" Warning "runbooks/scale-out",
    ZonesUnequal "ZONES_UNEQUAL" Warning "runbooks/scale-out",
    FewShards "FEW_SHARDS" Warning "runbooks/split",
    SplitStalled "SPLIT_STALLED" Warning "runbooks/split",
    LinkPaused "LINK_PAUSED" Error "runbooks/link-down",
    LinkStalled "LINK_STALLED" Error "runbooks/replication-lag",
    LinkDown "LINK_DOWN" Error "runbooks/link-down",
    HomeUnavailable "HOME_UNAVAILABLE" Critical "runbooks/failover",
    HomeMoving "HOME_MOVING" Warning "runbooks/namespace",
    NamespaceIsolated "NAMESPACE_ISOLATED" Critical "runbooks/namespace",
    NamespaceSeeding "NAMESPACE_SEEDING" Warning "runbooks/namespace",
    NamespaceNoSource "NAMESPACE_NO_SOURCE" Critical "runbooks/namespace",
    NamespaceUnreachable "NAMESPACE_UNREACHABLE" Error "runbooks/namespace",
    NamespaceNoHolder "NAMESPACE_NO_HOLDER" Critical "runbooks/namespace",
    QuotaFull "QUOTA_FULL" Error "runbooks/namespace",
    RightsStranded "RIGHTS_STRANDED" Warning "runbooks/namespace",
    AttachmentMissing "ATTACHMENT_MISSING" Error "runbooks/namespace",
    HolderNotEncrypted "HOLDER_NOT_ENCRYPTED" Error "runbooks/namespace",
    PolicyUnreadable "POLICY_UNREADABLE" Error "runbooks/namespace",
}

impl Code {
    /// A problem of this kind, without its reporter and its time.
    pub fn problem(self, subject: ProblemSubject, text: String) -> Problem {
        Problem {
            code: self.as_str().to_owned(),
            severity: self.severity().into(),
            subject: Some(subject),
            text,
            runbook: self.runbook().to_owned(),
            ..Problem::default()
        }
    }

    /// Whether a problem is of this kind.
    pub fn is_of(self, problem: &Problem) -> bool {
        problem.code == self.as_str()
    }
}
