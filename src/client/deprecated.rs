//! Former names, for programs that use them.

#[deprecated = "renamed to `CommitOutcome`"]
pub type Committed = crate::CommitOutcome;
#[deprecated = "renamed to `ConcurrentWrites`"]
pub type Concurrent = crate::ConcurrentWrites;
#[deprecated = "renamed to `GetResult`"]
pub type Got = crate::GetResult;
#[deprecated = "renamed to `LaggingRegion`"]
pub type Lacking = crate::LaggingRegion;
#[deprecated = "renamed to `MutateOutcome`"]
pub type Mutated = crate::MutateOutcome;
#[deprecated = "renamed to `ReplicationStatus`"]
pub type Replicated = crate::ReplicationStatus;
#[deprecated = "renamed to `WatchItem`"]
pub type Watched = crate::WatchItem;
#[deprecated = "renamed to `WriteOutcome`"]
pub type Written = crate::WriteOutcome;
