//! Stops a leader from accepting proposals while it can commit nothing, because no majority
//! responds or its disk hangs.
//!
//! Such a leader still considers itself the leader. A command that it accepted would wait until its
//! caller's deadline, with an unknown outcome. A rejected command was certainly not written, and
//! its caller can find the new leader. Commands that are already proposed may still be committed,
//! so their callers keep waiting.
//!
//! Followers replace a leader that has lost its majority. They cannot detect a hanging disk,
//! because heartbeats do not use it: such a leader transfers its leadership, and if the disk keeps
//! hanging, the node fails. If no other node is known to be healthy, for example because all share
//! one disk, it waits.

use std::collections::BTreeMap;
use std::time::Duration;

use tombolo_tasks::Worker;

use crate::balance::{FitNodes, transfer_leaders};
use crate::group::{Failures, Group};
use crate::open_groups::OpenGroups;
use crate::propose::ProposeError;

const CHECKS_PER_LEASE: u32 = 4;
/// Consecutive checks that must find a leader stuck. A new leader has no responses yet.
const STUCK_CHECKS: u32 = 4;
/// Consecutive checks after which a hanging disk is a failure: sixteen leases. Checks are counted
/// because after a suspension of the process, every pending write appears to be old.
const HUNG_DISK_CHECKS_MAX: u32 = 16 * CHECKS_PER_LEASE;

/// Checks the open groups periodically, until the disk of the log has failed.
pub(crate) async fn run(
    open: OpenGroups,
    fit: FitNodes,
    lease: Duration,
    failures: Failures,
    worker: Worker,
) {
    let mut stuck = BTreeMap::new();
    let mut hanging = 0;
    let mut worker = worker.every(lease / CHECKS_PER_LEASE);
    while let Some(_pass) = worker.next_pass().await {
        let groups = open.all();
        // All groups share the log.
        let write_age = groups.first().map_or(Duration::ZERO, |group| group.log().write_age());
        if lease < write_age {
            fit.suspect_disk();
        }
        let successors = fit.successors();
        let disk_hangs = lease < write_age && successors.iter().any(|nodes| !nodes.is_empty());
        hanging = if disk_hangs { hanging + 1 } else { 0 };
        if HUNG_DISK_CHECKS_MAX < hanging {
            let seconds = write_age.as_secs();
            failures.report(format!("a write to the disk of the Raft log has taken {seconds} s"));
            return;
        }
        stuck.retain(|shard, _| groups.binary_search_by_key(shard, Group::shard).is_ok());
        for group in &groups {
            let stuck = stuck.entry(group.shard()).or_insert(0_u32);
            let is_leader = group.leadership().borrow().is_leader;
            let is_stuck = is_leader && (disk_hangs || !group.has_quorum(lease));
            *stuck = if is_stuck { stuck.saturating_add(1) } else { 0 };
            match *stuck {
                0 => group.proposals().accept(),
                STUCK_CHECKS => {
                    let reason = if disk_hangs { "its disk hangs" } else { "no majority responds" };
                    tracing::warn!(shard = %group.shard(), reason, "this leader rejects proposals");
                    group.proposals().reject(ProposeError::NotLeader { leader: None });
                }
                _ => {}
            }
        }
        if disk_hangs && stuck.values().any(|&checks| STUCK_CHECKS <= checks) {
            let groups: Vec<&Group> = groups.iter().collect();
            if 0 < transfer_leaders(&groups, &successors, lease).await {
                // It has taken as long as these checks.
                hanging += CHECKS_PER_LEASE;
            }
        }
    }
}
