//! The error catalogue: every reason for which a server refuses or fails a request.
//!
//! Clients act on the gRPC code and the reason, never on the message. Reasons are therefore part of
//! the API: new ones may be added, but names and codes do not change. `docs/reference/errors.md` is generated
//! from the table.
//!
//! Invariants:
//! * Each status that this server creates carries exactly one reason, in `google.rpc.ErrorInfo`.
//! * [`Retry::Anywhere`] means that nothing was written.
//!
//! Not here: which error of which crate gets which reason (`status` and the handlers), and the errors of
//! reads (`advice`).

use std::collections::HashMap;
use std::time::Duration;
use tombolo_core::ShardId;
use tombolo_net::advice::{MAY_STAND, NEVER, RETRY, SAFE, SAME_ID, WRITE};
use tombolo_net::code_name;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// `ErrorInfo.domain` of every error.
pub const DOMAIN: &str = "tombolo";

/// The reference page. `Help` links to a section of it.
pub const HELP_PAGE: &str = "docs/reference/errors.md";

/// Whether client libraries retry a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The same request will fail again.
    Never,
    /// Nothing was written: retry at this or another node, with backoff.
    Anywhere,
    /// A write may have taken effect: retry only reads, and writes with a `request_id`.
    SameRequestId,
    /// Read the current state, then send a new request.
    AfterRead,
}

impl Retry {
    /// The value of the metadata `retry`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Never | Self::AfterRead => NEVER,
            Self::Anywhere => SAFE,
            Self::SameRequestId => SAME_ID,
        }
    }

    pub fn parse(value: &str) -> Self {
        let mut rules = [Self::Anywhere, Self::SameRequestId].into_iter();
        rules.find(|rule| rule.as_str() == value).unwrap_or(Self::Never)
    }
}

const MESSAGE_BYTES_MAX: usize = 1000;
/// Enough for the longest session token in a status.
const METADATA_BYTES_MAX: usize = 6000;

macro_rules! reasons {
    ($($variant:ident $name:literal $code:ident $retry:ident $delay_ms:literal
        $meaning:literal $action:literal)*) => {
        /// The reason a request failed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $(#[doc = $meaning] $variant,)*
        }

        impl Reason {
            /// Every reason, in the order of the reference page.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// The name on the wire, such as `KEY_EMPTY`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The gRPC code.
            pub const fn code(self) -> Code {
                match self { $(Self::$variant => Code::$code,)* }
            }

            /// Whether client libraries retry the request.
            pub const fn retry(self) -> Retry {
                match self { $(Self::$variant => Retry::$retry,)* }
            }

            /// The meaning, for the reference page.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)* }
            }

            /// Advice for the caller, for the reference page.
            pub const fn action(self) -> &'static str {
                match self { $(Self::$variant => $action,)* }
            }

            const fn retry_delay_ms(self) -> u64 {
                match self { $(Self::$variant => $delay_ms,)* }
            }
        }
    };
}

// Columns: variant, wire name, gRPC code, retry rule, RetryInfo in ms (0: none), meaning, advice.
reasons! {
    KeyEmpty "KEY_EMPTY" InvalidArgument Never 0
        "The key is empty."
        "Send a key of at least one byte."
    KeyTooLong "KEY_TOO_LONG" InvalidArgument Never 0
        "The key is longer than the limit in metadata `max_bytes`."
        "Shorten the key, for example by hashing a part of it."
    ValueTooLarge "VALUE_TOO_LARGE" InvalidArgument Never 0
        "The value is larger than `limits.max_value_bytes`."
        "Split the value across several keys, or raise the limit on every node of every region."
    DocumentInvalid "DOCUMENT_INVALID" InvalidArgument Never 0
        "In a namespace of the rule `json`, a value or a patch is not JSON, has a member twice, or is \
         nested too deeply."
        "Correct the text at the place that the message names."
    DocumentTooLarge "DOCUMENT_TOO_LARGE" InvalidArgument Never 0
        "A document of the rule `json` would have too many leaves, objects or bytes."
        "Split the document across several keys, or keep many small values in an array."
    TtlInvalid "TTL_INVALID" InvalidArgument Never 0
        "The time to live is zero, negative or too long."
        "Send a positive time to live within the limit, or none."
    // Not `TTL_INVALID`, which bulk writers take for a deadline that has passed, and may skip.
    TtlNotAllowed "TTL_NOT_ALLOWED" InvalidArgument Never 0
        "The time to live is longer than the namespace allows (metadata `max_ttl_ms`), or the value \
         cannot expire (metadata `rule`)."
        "Send a shorter time to live or none, or change the namespace's policy."
    SchemaViolation "SCHEMA_VIOLATION" InvalidArgument Never 0
        "The value breaks the namespace's schema, is not JSON, or is too large or deep to be checked. \
         Metadata `pointer` names the field, `constraint` the keyword, and `policy_version` the version."
        "Correct the value, or change the schema."
    IndexValueTooLarge "INDEX_VALUE_TOO_LARGE" InvalidArgument Never 0
        "A field of the value, or the whole write, is too large for a secondary index. For a field, metadata `index` and `pointer` name it."
        "Shorten the field, index another one, or write fewer keys at once."
    NamespaceInvalid "NAMESPACE_INVALID" InvalidArgument Never 0
        "The namespace's name or settings are invalid."
        "Correct the field named in the message."
    NamespaceReserved "NAMESPACE_RESERVED" InvalidArgument Never 0
        "The namespace is reserved for the system."
        "Use another name."
    ContextInvalid "CONTEXT_INVALID" InvalidArgument Never 0
        "The causal context was not created by this cluster, or it was modified."
        "Send the context exactly as the last read returned it."
    SessionTokenInvalid "SESSION_TOKEN_INVALID" InvalidArgument Never 0
        "The session token was not created by this cluster, or it was modified."
        "Send the token exactly as the last response returned it, or start a new session."
    SessionTokenTooLarge "SESSION_TOKEN_TOO_LARGE" InvalidArgument Never 0
        "The session token is longer, or has more parts, than the limit in metadata `max`."
        "Start a new session, and use one session for each namespace: a token grows with every \
         namespace, shard and region that the session has seen."
    PageTokenInvalid "PAGE_TOKEN_INVALID" InvalidArgument Never 0
        "The page token was not created by this cluster, or it was modified."
        "Start from the first page."
    PageTokenMismatch "PAGE_TOKEN_MISMATCH" InvalidArgument Never 0
        "The page token belongs to a request with other parameters."
        "Repeat the parameters of the first page, or start from the first page."
    ResumeTokenInvalid "RESUME_TOKEN_INVALID" InvalidArgument Never 0
        "The resume token of a watch was not created by this cluster, or it was modified."
        "Start a new watch."
    ResumeTokenMismatch "RESUME_TOKEN_MISMATCH" InvalidArgument Never 0
        "The resume token belongs to a watch with another namespace, key range or set of regions."
        "Repeat the parameters of the watch that the token came from, or start a new watch."
    RequestInvalid "REQUEST_INVALID" InvalidArgument Never 0
        "A field of the request is missing or invalid."
        "Correct the field named in the message."
    RequestIdInvalid "REQUEST_ID_INVALID" InvalidArgument Never 0
        "The request id's client is 0, or the id was used for another request."
        "Choose a random `client` once, and increase `number` with every new write. Reuse an id \
         only to retry the same write."
    RequestIdTooOld "REQUEST_ID_TOO_OLD" FailedPrecondition Never 0
        "The request id was generated more than ten minutes ago. Its result may be gone, so a \
         repeat could execute the write again. The outcome of the first call stays unknown."
        "Read the key to see whether the write was applied. For later repeats, give each write an \
         idempotency key, which lasts a day."
    TypeMismatch "TYPE_MISMATCH" FailedPrecondition Never 0
        "The operation does not match the namespace's rule (metadata `rule`) or the type of the \
         map field (`held`)."
        "Use an operation of that rule or type. To change the type of a field, delete the field \
         first."
    CounterOverflow "COUNTER_OVERFLOW" OutOfRange Never 0
        "The counter's sum is, or would be, outside the range of a signed 64-bit integer; nothing \
         was added."
        "Add a smaller number. If concurrent additions in several regions caused the overflow, \
         correct the sum (metadata `sum`) by adding a negative number."
    TooManyElements "TOO_MANY_ELEMENTS" FailedPrecondition Never 0
        "The write would change more elements than regions can apply atomically."
        "Delete a large value or field with a request of its own."
    CrossShardBatch "CROSS_SHARD_BATCH" FailedPrecondition Never 0
        "The keys of a commit are in several shards. That is not possible with bounded counters or \
         `replaces_in_place`."
        "Give the keys one hash tag, or send one commit for each shard."
    BatchTooLarge "BATCH_TOO_LARGE" InvalidArgument Never 0
        "The batch has more operations or bytes than allowed."
        "Split the batch."
    MessageTooLarge "MESSAGE_TOO_LARGE" InvalidArgument Never 0
        "The request is larger than `limits.max_message_bytes`."
        "Split the request, or raise the limit on every node of every region."
    AckRegionsTooMany "ACK_REGIONS_TOO_MANY" InvalidArgument Never 0
        "The request waits for more other regions than the cluster has."
        "Lower `ack_regions` of the write, or `regions` of `AwaitReplication`."
    AttachmentNotFound "ATTACHMENT_NOT_FOUND" NotFound Never 0
        "The namespace has no schema or module with this hash, or it was removed to make room."
        "Take the hash from the namespace's policy."
    NamespaceNotFound "NAMESPACE_NOT_FOUND" NotFound Never 0
        "This region has no namespace with this name."
        "Correct the name, create the namespace, or wait until its creation has reached this \
         region."
    IndexNotFound "INDEX_NOT_FOUND" NotFound Never 0
        "This region knows no index with this name in the namespace."
        "Correct the name, create the index, or wait until its creation has reached this region."
    ConflictNotFound "CONFLICT_NOT_FOUND" NotFound Never 0
        "The ledger of this region has no conflict with this id."
        "List the conflicts again; old ones are deleted after `ledger.retention`."
    ErasureNotFound "ERASURE_NOT_FOUND" NotFound Never 0
        "This region knows no erasure with this id in the namespace."
        "Correct the namespace or the id, or ask the region that has made the erasure; `tombolo erase \
         --list` lists all."
    Unauthenticated "UNAUTHENTICATED" Unauthenticated Never 0
        "The request has no valid certificate or token, or its user is disabled."
        "Use a certificate or token that is valid; the message has the details."
    PermissionDenied "PERMISSION_DENIED" PermissionDenied Never 0
        "The caller has no grant for the request, or the namespace does not exist."
        "Ask an administrator for the grant in the message and in metadata `grant`. `tombolo ctl \
         access check` shows what a user may do."
    AccessEntryExists "ACCESS_ENTRY_EXISTS" AlreadyExists Never 0
        "A user or role with this name already exists."
        "Update it, or choose another name."
    AccessEntryNotFound "ACCESS_ENTRY_NOT_FOUND" NotFound Never 0
        "There is no user, role or token with this name or id."
        "Correct it; `tombolo ctl access user list`, and the same for `role` and `token`, show all."
    RegionInvalid "REGION_INVALID" InvalidArgument Never 0
        "The region's name, number or addresses are invalid."
        "Correct the field named in the message."
    RegionNotFound "REGION_NOT_FOUND" NotFound Never 0
        "The cluster has no region with this name."
        "Correct the name; `tombolo ctl region list` lists all regions."
    NodeNotFound "NODE_NOT_FOUND" NotFound Never 0
        "The region has no node with this id."
        "Correct the id; `tombolo ctl status` lists all nodes."
    RegionNotEmpty "REGION_NOT_EMPTY" FailedPrecondition Never 0
        "The region has data, so no backup can be restored in it."
        "Restore the backup in a new region, or a namespace of it under another name."
    ChangesMissing "CHANGES_MISSING" FailedPrecondition Never 0
        "A change log does not continue a cursor: it was trimmed, a repair has brought the next changes, or the \
         region has gone back to an earlier state."
        "Make a new full backup. `tombolo backup follow` does so."
    PinLost "PIN_LOST" FailedPrecondition Never 0
        "A shard no longer has the snapshot for a backup, and has since taken part in a commit over \
         several shards."
        "Call `PinRegion` again, and export all shards again. `tombolo backup create` does so."
    NodeNeeded "NODE_NEEDED" FailedPrecondition Never 0
        "The node cannot be removed or drained, because the region needs it now."
        "Start the nodes that the message names, or let another node join first."
    NodeRefused "NODE_REFUSED" FailedPrecondition Never 0
        "The region does not admit a node that asks to join, or that should take the place or a \
         replica of another."
        "The message says what to change."
    ShardNotFound "SHARD_NOT_FOUND" NotFound Never 0
        "The region has no shard with this number."
        "Correct the number; `tombolo ctl shards list` shows all shards."
    NamespaceExists "NAMESPACE_EXISTS" AlreadyExists Never 0
        "A namespace with this name already exists."
        "Use it, or choose another name."
    TooManyNamespaces "TOO_MANY_NAMESPACES" FailedPrecondition Never 0
        "The cluster has reached its limit of 10,000 namespaces."
        "Delete namespaces that are no longer used, or let tenants share a namespace."
    ClusterMismatch "CLUSTER_MISMATCH" FailedPrecondition Never 0
        "The caller belongs to another cluster or was configured with another region list."
        "Compare `cluster_id` and `[[regions]]` of both sides; they must be equal."
    WrongRegion "WRONG_REGION" FailedPrecondition Never 0
        "The node belongs to another region than the one to which the client has connected. Or the \
         region was created again, and lacks the data that the client has seen."
        "Check the client's addresses, and whether the region has lost its data. To use it as it \
         is, restart the client. The client library first tries its other addresses."
    NotCatalogHome "NOT_CATALOG_HOME" FailedPrecondition Never 0
        "Only the home region, named in metadata `home`, can change namespaces and register \
         regions. A new home first needs the last changes from the regions in metadata `regions`."
        "Send the request to a node of the home region. Connect or fence the regions that it needs."
    NamespaceCollision "NAMESPACE_COLLISION" FailedPrecondition Never 0
        "An earlier release has given the same number to this namespace and another, so they share \
         their data. Only administrators can read it."
        "Dump the namespace, delete it, and create it again."
    RegionBusy "REGION_BUSY" FailedPrecondition Never 0
        "Another region, named in metadata `region`, is copying data; only one region can do so \
         at a time. A split of the shards needs all regions to be active."
        "Wait until `tombolo ctl region list` shows it as active, or fence it."
    HarmNotAccepted "HARM_NOT_ACCEPTED" FailedPrecondition Never 0
        "The request would lose writes of a region, or stop a region that works. Metadata `consequence` \
         describes that."
        "Remove the cause and repeat the request, or accept the consequence with the field that the message names."
    RegionFenced "REGION_FENCED" FailedPrecondition Never 0
        "The other regions have fenced this one, so they would not receive its writes."
        "Use another region; `tombolo ctl region add`, run there, admits this one again."
    CountersWentBack "COUNTERS_WENT_BACK" FailedPrecondition Never 0
        "This region has lost writes that other regions have, as through an old disk image. It \
         refuses writes, namespaces with a policy, and all users but those in `access.admins`."
        "Use another region; `tombolo ctl region recover`, run there, gives this one a new \
         incarnation."
    NotHolder "NOT_HOLDER" FailedPrecondition Never 0
        "This region does not hold the namespace. Metadata `holders` names those that do, and \
         `addresses` has their client addresses, as `REGION=HOST:PORT,...;REGION=...`."
        "Send the request to a holder, with the same session token and `request_id`."
    NotHome "NOT_HOME" FailedPrecondition Never 0
        "Only the region in metadata `home` may write the key; `addresses` is as for NOT_HOLDER. Nothing \
         was written."
        "Send the request to the home, with the same session token and `request_id`."
    CrossHomeBatch "CROSS_HOME_BATCH" FailedPrecondition Never 0
        "The keys of one atomic batch have different homes."
        "Send one batch for each home."
    PolicyInvalid "POLICY_INVALID" InvalidArgument Never 0
        "The policy is impossible or unsafe, or a consequence of it was not confirmed. Nothing changed."
        "Correct what the message names."
    PolicyBusy "POLICY_BUSY" FailedPrecondition Never 0
        "The regions in metadata `regions` have not finished an earlier change of the policy, or a \
         failover needs them for a majority."
        "Wait until `tombolo ctl namespace status` shows it as finished, or fence a region that is lost."
    UpgradeNeeded "UPGRADE_NEEDED" FailedPrecondition Never 0
        "The request needs a release level that the regions in metadata `regions` are not known to have."
        "Upgrade them, run `tombolo ctl upgrade finish` there, and check that their links work."
    IndexIncomplete "INDEX_INCOMPLETE" FailedPrecondition Never 0
        "A value from before the index has an array that is too large for it or, below release level 6, any field beyond its limits. So the query could miss that key. The message names it."
        "Shorten or delete that value, or accept missing keys with `allow_incomplete`."
    CounterInsufficient "COUNTER_INSUFFICIENT" FailedPrecondition Never 0
        "The sum of the bounded counter, as this region sees it, is less than the subtraction."
        "Subtract less, or add to the counter first."
    QuotaExceeded "QUOTA_EXCEEDED" FailedPrecondition Never 0
        "The write would exceed the namespace's quota in this region. The metadata have the `quota` \
         (`bytes` or `keys`), its `limit`, and how much is `used`."
        "Delete keys, or raise the quota in the namespace's policy."
    TouchMayRevive "TOUCH_MAY_REVIVE" FailedPrecondition Never 0
        "Under the rule in metadata `rule`, a touch would revive a value that another region replaces \
         or deletes concurrently. Nothing was written."
        "Set `force` if that is acceptable, or use a namespace of the rule `lww`."
    KeyBusy "KEY_BUSY" FailedPrecondition Never 0
        "The key was written again during every attempt to touch it, until the deadline."
        "Give the time to live to the writes of the key, or touch it with a longer deadline."
    EtagMismatch "ETAG_MISMATCH" Aborted AfterRead 0
        "The resource was changed after the caller read it."
        "Read it again, apply the change to the current version, and send its etag."
    ConflictMoved "CONFLICT_MOVED" Aborted AfterRead 0
        "The key was written after the caller read it; nothing was overwritten."
        "Read the key again, decide on its current values, and send the new context."
    ConditionFailed "CONDITION_FAILED" Aborted AfterRead 0
        "The key does not satisfy the HTTP header `If-Match` or `If-None-Match`; nothing was written."
        "Read the key again, decide on its current value, and send its `ETag` with a new idempotency key."
    ConflictExpired "CONFLICT_EXPIRED" FailedPrecondition Never 0
        "The value to be restored or chosen has expired."
        "If you still need it, put it with a new time to live; the ledger still shows the dropped \
         value."
    NotLeader "NOT_LEADER" Unavailable Anywhere 0
        "This node does not lead the key's shard; metadata `leader` names the node that may."
        "Send the request to that node, or to any node of the region if none is named."
    NoLeader "NO_LEADER" Unavailable Anywhere 200
        "The shard has no leader at the moment; an election is probably running."
        "Retry after the time in RetryInfo."
    ShardSplit "SHARD_SPLIT" Unavailable Anywhere 0
        "The request names a shard that has split. Requests for keys continue in its children instead."
        "Name its children; `tombolo ctl shards list` shows all shards."
    SplitPending "SPLIT_PENDING" Unavailable Anywhere 200
        "The request needs two regions, and the one in metadata `region` has not split the shard yet."
        "Retry. If it lasts, `tombolo ctl shards list` shows what that region waits for."
    Draining "DRAINING" Unavailable Anywhere 0
        "The node is stopping and accepts no new requests."
        "Send the request to another node of the region."
    NoQuorum "NO_QUORUM" Unavailable SameRequestId 500
        "The leader could not reach a majority of the shard's hosts in time."
        "Retry after the time in RetryInfo. If the error persists, check for stopped nodes in \
         this region."
    SessionNotCaughtUp "SESSION_NOT_CAUGHT_UP" Aborted Never 0
        "Before the deadline, this region did not receive all writes that the session has seen."
        "Retry later, use the region that the session used before, or drop the session token."
    SeenWritesLost "SEEN_WRITES_LOST" FailedPrecondition Never 0
        "The session, or the context of a write, has seen writes that were lost with a region, or when a region \
         started from old copies of its disks."
        "Continue with the token in metadata `session_token` (base64), which omits them. If there \
         is none, pass the old token to `JoinSessions`. To get a new context, read again."
    ContextAhead "CONTEXT_AHEAD" Unavailable Anywhere 200
        "The write's context has seen versions that this region has not received yet."
        "Retry later, or write in the region where the context was read; nothing was written."
    RegionSeeding "REGION_SEEDING" Unavailable Anywhere 1000
        "This region is joining or being recovered, and does not have all data of the shard yet."
        "Use another region until then; `tombolo ctl region list` shows the progress."
    IndexNotReady "INDEX_NOT_READY" Unavailable Anywhere 200
        "This region is still building the index, or adding the values of a repair to it."
        "Retry, or use another region; `tombolo ctl index list` shows the progress of a build."
    AttachmentPending "ATTACHMENT_PENDING" Unavailable Anywhere 200
        "The namespace's policy names a schema or a module that has not reached this node yet."
        "Retry after the time in RetryInfo; nothing was written."
    HomeMoving "HOME_MOVING" Unavailable Anywhere 100
        "The namespace's homes are changing, and the new one does not have all earlier writes yet."
        "Retry. If it lasts, `tombolo ctl namespace status` names the region that is awaited."
    RegionIsolated "REGION_ISOLATED" Unavailable Anywhere 1000
        "The namespace is read-only here, because a majority of its holders has not confirmed this region \
         within `isolation_after`."
        "Write in another region, or retry when the links work again."
    LagExceeded "LAG_EXCEEDED" Unavailable Anywhere 1000
        "The shard has a write that is older than the namespace's `replication.max_lag`, and that no other \
         holder has confirmed. Nothing was written."
        "Retry when replication has caught up. Another region can take the write, unless the key has a home."
    RightsUnavailable "RIGHTS_UNAVAILABLE" Unavailable Anywhere 500
        "The bounded counter is large enough, but other regions have the rights to it, and none gave them \
         in time; or the additions that bring them, of which there may be 256, have not reached the senior \
         holders. Nothing was written."
        "Retry later, or subtract in another region."
    RegionUnreachable "REGION_UNREACHABLE" Unavailable Anywhere 1000
        "Another region that the request needs does not respond."
        "Retry later; requests that need only this region are not affected."
    ShardRebuilding "SHARD_REBUILDING" Unavailable Anywhere 200
        "This node's data of the shard was damaged or lost, and is being restored."
        "Use another node of the region. `/readyz?verbose` of this one shows the progress. If the \
         message says that the region has lost records, use another region, and see `ctl status`."
    ReplicaFailed "REPLICA_FAILED" Unavailable SameRequestId 200
        "This node's replica of the shard has stopped, after a fault or because the node is \
         stopping."
        "Use another node of the region. This node's log has the cause."
    ClockOutOfBounds "CLOCK_OUT_OF_BOUNDS" Unavailable Anywhere 250
        "The leader's clock differs from most of its region's by more than `clock.max_offset`, or \
         has not been compared yet; the leader accepts no writes and transfers its leadership."
        "Retry after the time in RetryInfo. Correct the clock (NTP) of the node named in metadata \
         `node_id`."
    OutcomeUnknown "OUTCOME_UNKNOWN" Unavailable SameRequestId 100
        "The write was proposed, but its outcome is unknown: it may or may not take effect."
        "Retry with the same `request_id` to learn the outcome, or read the key."
    Overloaded "OVERLOADED" ResourceExhausted Anywhere 250
        "The node has reached a limit, such as `limits.max_in_flight` concurrent requests, or a write has \
         waited too long behind others."
        "Retry after the time in RetryInfo, with fewer concurrent requests."
    UserLimitReached "USER_LIMIT_REACHED" ResourceExhausted Anywhere 250
        "The user has reached a limit of this node. Metadata `limit` names its configuration key, and \
         `value` is its value."
        "Retry after the time in RetryInfo, with fewer or smaller requests. An operator can raise the \
         limit on every node."
    TooManyIdempotencyKeys "TOO_MANY_IDEMPOTENCY_KEYS" ResourceExhausted Never 0
        "The shard remembers `limits.idempotency_keys` keys of the last day, and would have to forget one. Nothing was written."
        "Raise that limit on every node, or split the shards. A write whose retries end within ten minutes needs only a \
         request id, which the client libraries give it unasked."
    AuditFailed "AUDIT_FAILED" ResourceExhausted Never 0
        "The node cannot write its audit log, and operator commands do not run without a record."
        "Free disk space on the node, or repair its disk. `audit.enabled = false` disables the log."
    WatchTooSlow "WATCH_TOO_SLOW" ResourceExhausted Anywhere 100
        "The watcher read nothing for `watch.stall_timeout` and was disconnected."
        "Watch again with the last resume token; read events faster, or watch fewer keys."
    DiskFull "DISK_FULL" ResourceExhausted Never 0
        "Too many nodes of the shard have a nearly full disk or are down, so it refuses writes; reads still work."
        "Free or add disk space, or delete keys; `ctl compact` frees their space at once."
    Deadline "DEADLINE" DeadlineExceeded SameRequestId 0
        "The request did not finish before its deadline; a write may still take effect."
        "Retry with the same `request_id` and a longer deadline."
    AckRegionsPending "ACK_REGIONS_PENDING" DeadlineExceeded Never 0
        "The write is committed in this region, but fewer than `ack_regions` others confirmed it \
         in time."
        "Do not retry: the write will be replicated. Metadata: `dot` identifies the write, \
         `missing` names the regions that lack some of it, `behind` has the number of events that \
         each lacks, and `session_token` is the session token after it (base64; absent if longer \
         than 4 KiB)."
    ReplicationPending "REPLICATION_PENDING" DeadlineExceeded Never 0
        "Before the deadline, fewer other regions than requested received all writes that the \
         session has seen."
        "Wait again. Metadata: `missing` names the regions that lack some of them, and `behind` \
         the number of events that each lacks."
    WrongPort "WRONG_PORT" Unimplemented Never 0
        "This port of the node does not serve clients."
        "Connect to the address in metadata `client_address`."
    NotImplemented "NOT_IMPLEMENTED" Unimplemented Never 0
        "This version of the server does not support the request yet."
        "Leave out the field or call named in the message."
    StorageFailed "STORAGE_FAILED" Internal SameRequestId 0
        "The node could not read or write its disk."
        "Use another node of the region. This node's log has the cause."
    Internal "INTERNAL" Internal Never 0
        "The server reached a state that should be impossible."
        "Report a bug, with the message and this node's log."
}

impl Reason {
    /// The reason with this name on the wire.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.as_str() == name)
    }

    /// The reason that `status` carries, if a server of this cluster created it.
    pub fn of(status: &Status) -> Option<Self> {
        let info = status.get_details_error_info()?;
        if info.domain == DOMAIN { Self::parse(&info.reason) } else { None }
    }

    /// The delay in `RetryInfo`.
    pub fn retry_delay(self) -> Option<Duration> {
        match self.retry_delay_ms() {
            0 => None,
            ms => Some(Duration::from_millis(ms)),
        }
    }

    /// The section of the reference page that explains this reason.
    pub fn help_link(self) -> String {
        format!("{HELP_PAGE}#{}", self.as_str().to_ascii_lowercase())
    }

    /// The outcome of the requested write, as in the metadata `write`; `None` if nothing was
    /// written.
    pub const fn write_outcome(self) -> Option<&'static str> {
        match (self, self.retry()) {
            (Self::AckRegionsPending, _) => Some("stands"),
            (Self::Internal | Self::RequestIdTooOld, _) | (_, Retry::SameRequestId) => {
                Some(MAY_STAND)
            }
            _ => None,
        }
    }

    /// A status with this reason.
    ///
    /// `message` is for people, and may change. It never contains values. `metadata` is for
    /// programs.
    pub fn status(self, message: impl Into<String>, metadata: &[(&str, String)]) -> Status {
        let mut message = message.into();
        truncate(&mut message, MESSAGE_BYTES_MAX);
        let mut metadata: HashMap<String, String> =
            metadata.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        metadata.values_mut().for_each(|value| truncate(value, METADATA_BYTES_MAX));
        if let Some(outcome) = self.write_outcome() {
            metadata.insert(WRITE.to_owned(), outcome.to_owned());
        }
        metadata.insert(RETRY.to_owned(), self.retry().as_str().to_owned());
        let mut details = ErrorDetails::with_error_info(self.as_str(), DOMAIN, metadata);
        if let Some(delay) = self.retry_delay() {
            details.set_retry_info(Some(delay));
        }
        details.add_help_link("Meaning and remedy", self.help_link());
        Status::with_error_details(self.code(), message, details)
    }

    /// A status with this reason, whose metadata names a shard.
    pub fn in_shard(self, message: impl Into<String>, shard: ShardId) -> Status {
        self.status(message, &[("shard", shard.to_string())])
    }
}

/// Shortens a text, which may quote the request. The size of response headers is limited.
fn truncate(text: &mut String, bytes_max: usize) {
    if bytes_max < text.len() {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push('…');
    }
}

/// The reference page `docs/reference/errors.md`.
pub fn render_markdown() -> String {
    let mut out = String::from(
        "# Errors\n\n\
         <!-- Generated from src/service/edge/reason.rs; \
         update with: UPDATE=1 cargo test --test basic errors:: -->\n\n\
         Every error is a `google.rpc.Status` with these details:\n\n\
         - `ErrorInfo`: one of the reasons below, the domain `tombolo`, and metadata\n\
         - `RetryInfo`, for some reasons: the delay before a retry\n\
         - `Help`: a link to a section of this page\n\n\
         Programs should act on the code, the reason and the metadata. Messages are for people and may change.\n\n\
         The metadata `retry` says whether to send the request again:\n\n\
         - `never`: no. The section of the reason says what to do instead.\n\
         - `safe`: yes, after a pause, to any node of the region. This attempt has written nothing.\n\
         - `same_id`: only with the same `request_id`, because the write may have been applied.\n\n\
         The metadata `write` is the outcome of a write: `stands` (committed) or `may stand` (unknown). An error\n\
         with `retry` and without `write` means that this attempt has written nothing.\n\n\
         The table shows both for a write. The error of a read has no `write`, and says `safe` instead of\n\
         `same_id`. An error that ends a stream of `Multiplex` applies to its unanswered calls, which may have\n\
         been executed.\n\n\
         If a connection has failed, the reason can be empty. An error without `retry` comes from the transport\n\
         or a proxy. Unless it has one of these reasons, take it for `same_id`.\n\n\
         | Reason | Code | `retry` | `write` |\n\
         |---|---|---|---|\n",
    );
    for reason in Reason::ALL {
        let (name, code) = (reason.as_str(), code_name(reason.code()));
        let (anchor, retry) = (name.to_ascii_lowercase(), reason.retry().as_str());
        let write = reason.write_outcome().map(|it| format!("`{it}` ")).unwrap_or_default();
        out += &format!("| [`{name}`](#{anchor}) | {code} | `{retry}` | {write}|\n");
    }
    for reason in Reason::ALL {
        let (name, code) = (reason.as_str(), code_name(reason.code()));
        let (meaning, action) = (reason.meaning(), reason.action());
        out += &format!("\n## {name}\n\n`{code}`. {meaning}\n\n*What to do:* {action}\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_carries_reason_metadata_retry_delay_and_help() {
        let status = Reason::NoLeader.status("shard 3 has no leader", &[("shard", "3".into())]);

        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "shard 3 has no leader");
        let details = status.get_error_details();
        let info = details.error_info().unwrap();
        assert_eq!((info.reason.as_str(), info.domain.as_str()), ("NO_LEADER", "tombolo"));
        assert_eq!(info.metadata.get("shard").map(String::as_str), Some("3"));
        assert_eq!((info.metadata[RETRY].as_str(), info.metadata.get(WRITE)), ("safe", None));
        let delay = details.retry_info().unwrap().retry_delay;
        assert_eq!(delay, Some(Duration::from_millis(200)));
        assert_eq!(details.help().unwrap().links[0].url, "docs/reference/errors.md#no_leader");
        assert_eq!(Reason::of(&status), Some(Reason::NoLeader));
    }

    #[test]
    fn long_messages_and_metadata_are_truncated() {
        let name = "é".repeat(1 << 20);
        let text = format!("there is no region `{name}`");
        let status = Reason::RegionNotFound.status(text, &[("region", name)]);
        assert!(status.message().ends_with("é…") && status.details().len() < 9000);
    }

    #[test]
    fn foreign_statuses_have_no_reason() {
        let details = ErrorDetails::with_error_info("NO_LEADER", "elsewhere", []);
        let foreign = Status::with_error_details(Code::Unavailable, "", details);

        assert_eq!(Reason::of(&foreign), None);
        assert_eq!(Reason::of(&Status::unavailable("no details")), None);
        let garbage = Status::with_details(Code::Internal, "", vec![0xff; 7].into());
        assert_eq!(Reason::of(&garbage), None);
    }
}
