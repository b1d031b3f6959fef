//! The policy of a namespace in a backup, and the regions that may import the namespace.
//!
//! A region that is restored does not have the cluster's catalog yet, so the policy in the backup decides.
//! Within a cluster, a region is known by its number. In a new cluster only its name means anything.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tombolo_core::{
    MemberState, NamespaceId, RegionId, Rule,
    codec::{Codec as _, Reader, Writer},
    policy::{NamespacePolicy, Stage, Step, Version},
};
use tombolo_edge::{
    gateway::{Gateway, halfway_to},
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{
    Shard,
    catalog::{Topology, has_required_encryption},
};
use tonic::Status;

use super::{invalid, not_empty};

const ENCODING_VERSION: u8 = 1;
/// A new region records shortly after its start that it is encrypted.
const ENCRYPTION_WAIT: Duration = Duration::from_secs(10);

/// A policy as a backup stores it.
pub(super) fn describe(
    topology: &Topology,
    policy: &NamespacePolicy,
    is_held: bool,
) -> pb::BackupPolicy {
    let name = |region: RegionId| topology.region_name(region);
    let regions = topology.regions();
    let present = regions.iter().filter(|it| it.member().state != MemberState::Removed);
    let mut encoded = Writer::default();
    encoded.u8(ENCODING_VERSION);
    policy.encode(&mut encoded);
    pb::BackupPolicy {
        encoded: encoded.finish(),
        all_regions: policy.version.settings.regions.is_none(),
        holders: policy.version.holders(present.map(|it| it.id)).into_iter().map(name).collect(),
        homes: policy.writers.homes.regions().into_iter().map(name).collect(),
        missing: !is_held,
        require_encryption: policy.version.settings.require_encryption,
    }
}

/// Fails unless a region at release level `level` understands a cut.
pub(super) fn check_level(shard: &Shard, cut: &pb::NamespaceCut, level: u32) -> Result<(), Status> {
    if cut.level <= level {
        return Ok(());
    }
    let region = shard.topology().local_name();
    let text =
        format!("the backup needs release level {}, but region `{region}` has {level}", cut.level);
    Err(Reason::UpgradeNeeded.status(text, &[("regions", region)]))
}

/// Records the policy under which a shard imports a namespace.
pub(super) async fn record(
    gateway: &Gateway,
    shard: &Shard,
    (cut, rule): (&pb::NamespaceCut, Rule),
    rehome: bool,
    deadline: Instant,
) -> Result<(), Status> {
    let (topology, namespace) = (shard.topology(), NamespaceId(cut.namespace_id));
    let stored = cut.policy.as_ref().ok_or_else(|| invalid("the cut has no policy"))?;
    let encoded = stored.encoded.clone();
    let policy = Reader::read_all("policy", ENCODING_VERSION, encoded, NamespacePolicy::decode);
    let policy = policy.map_err(|error| invalid(&error.to_string()))?;
    if policy.version.namespace != namespace || namespace.is_system() {
        return Err(invalid("the policy is that of another namespace"));
    }
    if shard.own_member().state != MemberState::Joining {
        // A restore that is repeated after its end changes nothing.
        return shard.store().policy(namespace).map(drop).ok_or_else(|| not_empty(shard.id()));
    }
    let policy = if topology.peers().is_empty() {
        let own = &topology.region_name;
        let is_named = (stored.all_regions || stored.holders.contains(own))
            && stored.homes.iter().all(|home| home == own);
        if !(is_named || rehome || stored.missing) {
            return Err(not_holder(shard, cut, "is not a holder, or not the only home"));
        }
        let policy =
            policy.after_restore((shard.actor(), shard.clock().now()), rule, !stored.missing);
        policy.ok_or_else(|| invalid("the policy has the last possible version or epoch"))?
    } else if stored.missing {
        return Err(invalid("the namespace is missing"));
    } else if policy.version.holds(topology.region) {
        policy
    } else {
        return Err(not_holder(shard, cut, "is not a holder"));
    };
    check_encryption(gateway, shard, (cut, &policy.version), deadline).await?;
    shard
        .restore()
        .record_imported_policy(policy, deadline)
        .await
        .map_err(|error| gateway.status(error))
}

/// Checks that a shard may take the records of a cut. Returns false if it needs none.
pub(super) async fn admit(
    gateway: &Gateway,
    shard: &Shard,
    cut: &pb::NamespaceCut,
    deadline: Instant,
) -> Result<bool, Status> {
    let is_joining = shard.own_member().state == MemberState::Joining;
    match (shard.store().policy(NamespaceId(cut.namespace_id)), &cut.policy) {
        (_, Some(policy)) if policy.missing => Ok(false),
        (None, None) => Ok(true),
        (Some(recorded), _) if recorded.is_deleted && !is_joining => Ok(false),
        (Some(recorded), _) if recorded.stage == Stage::Holding => {
            // A node may have joined before the catalog's shard had recorded the policy.
            check_encryption(gateway, shard, (cut, recorded.version()), deadline).await?;
            Ok(true)
        }
        // The new region had a namespace with this number before the restore began.
        (Some(recorded), None) if recorded.stage == Stage::Suspended && is_joining => {
            let disowned = shard.policies().take_step(&recorded, Step::Disown, deadline).await;
            disowned.map(|_| true).map_err(|error| gateway.status(error))
        }
        _ => Err(not_holder(shard, cut, "has not recorded a policy that makes it a holder")),
    }
}

async fn check_encryption(
    gateway: &Gateway,
    shard: &Shard,
    (cut, version): (&pb::NamespaceCut, &Version),
    deadline: Instant,
) -> Result<(), Status> {
    let (shards, topology) = (gateway.shards(), gateway.topology());
    if !version.needs_encryption_in(topology.region) {
        return Ok(());
    }
    if topology.encrypted.node {
        let mut rosters = shards.watch_located_nodes();
        let until = halfway_to(deadline).min(Instant::now() + ENCRYPTION_WAIT);
        let _ = timeout_at(until, rosters.wait_for(|it| it.is_encrypted)).await;
    }
    gateway.refresh_catalog(deadline).await?;
    if has_required_encryption(shards, shard, version).await {
        return Ok(());
    }
    let text = format!(
        "namespace `{}` requires encryption, but not all nodes of region `{}` are known to be \
         encrypted: start them with empty data directories, and storage.key_file or storage.key_command",
        cut.name, topology.region_name
    );
    Err(Reason::PolicyInvalid.status(text, &[]))
}

fn not_holder(shard: &Shard, cut: &pb::NamespaceCut, problem: &str) -> Status {
    let holders = cut.policy.as_ref().map(|it| it.holders.join(",")).unwrap_or_default();
    let region = &shard.topology().region_name;
    let text = format!("namespace `{}` cannot be restored: region `{region}` {problem}", cut.name);
    Reason::NotHolder.status(text, &[("holders", holders)])
}
