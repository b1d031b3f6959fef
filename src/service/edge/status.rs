//! Maps errors of `shard` and `core` to gRPC statuses.

mod refusal;

use std::collections::BTreeSet;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use tombolo_control::CatalogError;
use tombolo_core::{
    DecodeError, MemberState, NamespaceId,
    catalog::Namespace,
    key::{BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, KeyError},
    members::DecisionError,
    policy::{Next, PolicyError},
};
use tombolo_health::show::counted;
use tombolo_shard::{ShardError, Shards, catalog::Topology};
use tombolo_storage::StorageError;
use tonic::Status;
use tonic_types::StatusExt;

pub(crate) use self::refusal::Refused;
use crate::{
    convert::region_names,
    reason::Reason,
    splits::{interrupted, naming_shard},
};

/// Longest token in a status. The size of response headers is limited.
const TOKEN_BYTES_MAX: usize = 4 << 10;

pub fn invalid_namespace(name: &str) -> Status {
    let text =
        format!("invalid namespace `{name}`: expected a-z, then up to 63 of a-z, 0-9, - and _");
    Reason::NamespaceInvalid.status(text, &[])
}

/// The status if no region has this name.
pub fn region_not_found(name: &str) -> Status {
    let text = format!("there is no region `{name}`");
    Reason::RegionNotFound.status(text, &[("region", name.to_owned())])
}

/// The status if no namespace has this name.
pub fn namespace_not_found(name: &str) -> Status {
    let text = format!("there is no namespace `{name}`");
    Reason::NamespaceNotFound.status(text, &[("namespace", name.to_owned())])
}

/// The status for an error of a shard.
pub fn shard_error_status(topology: &Topology, error: ShardError) -> Status {
    let text = error.to_string();
    match error {
        ShardError::Split { shard } => {
            topology.splits.learn(shard);
            let metadata = [("shard", shard.to_string()), ("region", topology.local_name())];
            Reason::ShardSplit.status(text, &metadata)
        }
        ShardError::NotLeader { shard, .. } if topology.splits.is_retired(shard) => {
            shard_error_status(topology, ShardError::Split { shard })
        }
        ShardError::NotLeader { shard, leader: None } => {
            Reason::NoLeader.status(text, &naming_shard(topology, shard))
        }
        ShardError::NotLeader { shard, leader: Some(leader) } => {
            let mut metadata = naming_shard(topology, shard);
            if let Some(node) = topology.node(leader) {
                metadata.push(("leader", node.client.clone()));
                metadata.push(("leader_node_id", leader.to_string()));
            }
            Reason::NotLeader.status(text, &metadata)
        }
        ShardError::SplitMidway { shard } => interrupted(shard, text),
        ShardError::NoQuorum { shard } => Reason::NoQuorum.in_shard(text, shard),
        ShardError::OutcomeUnknown { shard, .. } => Reason::OutcomeUnknown.in_shard(text, shard),
        ShardError::Overloaded { shard } => Reason::Overloaded.in_shard(text, shard),
        ShardError::RequestReused { shard } => Reason::RequestIdInvalid.in_shard(text, shard),
        ShardError::InvalidCommand { shard, .. } => Reason::RequestInvalid.in_shard(text, shard),
        ShardError::DiskFull { shard, .. } => Reason::DiskFull.in_shard(text, shard),
        ShardError::ClockOutOfBounds { shard, clock } => {
            let offset = ("offset_ms", clock.offset_ms.to_string());
            let node = ("node_id", topology.node.to_string());
            let metadata = [("shard", shard.to_string()), node, offset];
            Reason::ClockOutOfBounds.status(text, &metadata)
        }
        ShardError::NotCaughtUp { shard, needed, frontier } => {
            let behind = needed.events_beyond(&frontier);
            let writes = counted(behind, "write");
            Reason::SessionNotCaughtUp.status(
                format!("region `{}` is {writes} behind: {text}", topology.local_name()),
                &[("shard", shard.to_string()), ("events_behind", behind.to_string())],
            )
        }
        ShardError::SeenWritesLost { shard, needed, surviving, .. } => {
            let lost = needed.events_beyond(&surviving);
            let text = match lost {
                1 => format!("1 write was lost with its region: {text}"),
                _ => format!("{lost} writes were lost with their region: {text}"),
            };
            Reason::SeenWritesLost
                .status(text, &[("shard", shard.to_string()), ("lost", lost.to_string())])
        }
        ShardError::NotActive { shard, member } => {
            let reason = match member.state {
                MemberState::Joining | MemberState::Recovering => Reason::RegionSeeding,
                MemberState::Fenced | MemberState::Removed => Reason::RegionFenced,
                MemberState::Regressed => Reason::CountersWentBack,
                MemberState::Active => Reason::Internal,
            };
            reason.in_shard(text, shard)
        }
        // `Gateway::status` also names the namespace, and the regions that are awaited.
        ShardError::Refused { shard, namespace, refusal } => {
            let (name, awaited) = (format!("#{namespace}"), BTreeSet::new());
            Refused { topology, shard, namespace, name, recorded: None, awaited }.status(refusal)
        }
        ShardError::LacksRights { shard, .. } => Reason::RightsUnavailable.in_shard(text, shard),
        ShardError::SourceRejected { shard } => Reason::Internal.in_shard(text, shard),
        ShardError::DeadlineExceeded { shard } => Reason::Deadline.in_shard(text, shard),
        ShardError::Locked { shard, decider } => {
            let metadata = [("shard", shard.to_string()), ("awaited_shard", decider.to_string())];
            Reason::Deadline.status(text, &metadata)
        }
        ShardError::Stopped { shard } => Reason::ReplicaFailed.in_shard(text, shard),
        ShardError::Rebuilding { shard }
        | ShardError::Withheld { shard }
        | ShardError::RecordsLost { shard } => Reason::ShardRebuilding.in_shard(text, shard),
        ShardError::TooLarge { .. } => Reason::BatchTooLarge.status(text, &[]),
        // The replica heals, and the others serve meanwhile.
        ShardError::Storage(StorageError::Corrupt { shard: Some(shard), .. }) => {
            Reason::ShardRebuilding.in_shard(text, shard)
        }
        ShardError::Storage(error) => {
            tombolo_log::error!(%error, "failed to read replica data");
            Reason::StorageFailed.status(text, &[])
        }
    }
}

/// The status for an invalid key.
pub fn key_error_status(error: KeyError) -> Status {
    match error {
        KeyError::Empty => Reason::KeyEmpty.status(error.to_string(), &[]),
        KeyError::TooLong { .. } => {
            let limit = [("max_bytes", KEY_BYTES_MAX.to_string())];
            Reason::KeyTooLong.status(error.to_string(), &limit)
        }
    }
}

/// The status for an invalid token.
pub fn token_error_status(reason: Reason, error: &DecodeError) -> Status {
    reason.status(error.to_string(), &[])
}

/// Sets a token in a status's metadata. If it is empty or too long, the status has none afterwards.
pub fn with_token(status: &Status, name: &str, token: &Bytes) -> Status {
    let mut details = status.get_error_details();
    let fits = (1..=TOKEN_BYTES_MAX).contains(&token.len());
    let Some(info) = details.error_info() else { return status.clone() };
    let (reason, domain) = (info.reason.clone(), info.domain.clone());
    let mut metadata = info.metadata.clone();
    metadata.remove(name);
    metadata.extend(fits.then(|| (name.to_owned(), STANDARD.encode(token))));
    details.set_error_info(reason, domain, metadata);
    Status::with_error_details(status.code(), status.message(), details)
}

/// Quotes a key or name for an error message, and truncates it: messages are sent in headers.
pub fn quoted(key: &[u8]) -> String {
    const QUOTED_BYTES_MAX: usize = 64;
    match key.get(..QUOTED_BYTES_MAX) {
        Some(start) if start.len() < key.len() => {
            format!("`{}...` ({} bytes)", start.escape_ascii(), key.len())
        }
        _ => format!("`{}`", key.escape_ascii()),
    }
}

/// The status of a request with too many `items`.
pub fn batch_too_large(items: &str, count: usize) -> Status {
    Reason::BatchTooLarge.status(
        format!("the request has {count} {items}; the limit is {BATCH_OPERATIONS_MAX}"),
        &[("max", BATCH_OPERATIONS_MAX.to_string())],
    )
}

pub fn catalog_error_status(topology: &Topology, error: CatalogError) -> Status {
    let text = error.to_string();
    let reason = match error {
        CatalogError::Shard(error) => return shard_error_status(topology, error),
        CatalogError::Decision(DecisionError::NoRegion(region)) => {
            return region_not_found(&region);
        }
        CatalogError::Decision(DecisionError::NotCatalogHome(home)) => {
            return Reason::NotCatalogHome.status(text, &[("home", home)]);
        }
        CatalogError::Decision(DecisionError::Busy(region)) => {
            return Reason::RegionBusy.status(text, &[("region", region)]);
        }
        CatalogError::Decision(DecisionError::Invalid(_)) => Reason::RegionInvalid,
        CatalogError::Handover { home, awaited } => {
            let metadata = [("home", home), ("regions", awaited.join(","))];
            return Reason::NotCatalogHome.status(text, &metadata);
        }
        CatalogError::HomeDiffers { home, .. } => {
            return Reason::NotCatalogHome.status(text, &[("home", home)]);
        }
        CatalogError::Policy(PolicyError::Invalid(_)) => Reason::PolicyInvalid,
        CatalogError::Policy(PolicyError::Busy { regions, .. }) => {
            let regions = region_names(topology, &regions).join(",");
            return Reason::PolicyBusy.status(text, &[("regions", regions)]);
        }
        CatalogError::Exists(_) => Reason::NamespaceExists,
        CatalogError::Full(_) => Reason::TooManyNamespaces,
        CatalogError::NotFound(_) => Reason::NamespaceNotFound,
        CatalogError::Changed { .. } => Reason::EtagMismatch,
        CatalogError::RequestReused(_) => Reason::RequestIdInvalid,
        CatalogError::Overloaded => Reason::Overloaded,
        CatalogError::Damaged => Reason::StorageFailed,
        CatalogError::Internal(_) => Reason::Internal,
    };
    reason.status(text, &[])
}

/// The name of a namespace in responses: for a deleted one, `#` and its number.
pub(crate) fn namespace_name(shards: &Shards, id: NamespaceId) -> String {
    match shards.catalog().current().with_id(id) {
        Some(namespace) => namespace.name.clone(),
        None => match Namespace::system().into_iter().find(|system| system.id == id) {
            Some(system) => system.name,
            None => format!("#{id}"),
        },
    }
}

/// Like [`shard_error_status`], but explains the refusal of a policy with what this node knows.
pub(crate) fn explain(shards: &Shards, error: ShardError) -> Status {
    let topology = shards.topology();
    let ShardError::Refused { shard, namespace, refusal } = error else {
        return shard_error_status(topology, error);
    };
    let replica = shards.replica(shard).ok();
    let recorded = replica.as_ref().and_then(|it| it.store().policy(namespace));
    let name = namespace_name(shards, namespace);
    if recorded.as_ref().is_some_and(|it| it.is_deleted) {
        let text = format!("namespace `{name}` was deleted");
        return Reason::NamespaceNotFound.status(text, &[("namespace", name)]);
    }
    let next =
        replica.as_ref().and_then(|it| it.holders().with_standing(namespace, |it, _| it.next()));
    let awaited = match next {
        Some(Next::Wait(regions) | Next::OpenAfterLeases(regions)) => regions,
        Some(Next::Rest | Next::Take(_)) | None => BTreeSet::new(),
    };
    let recorded = recorded.as_deref();
    Refused { topology, shard, namespace, name, recorded, awaited }.status(refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_are_truncated_in_messages() {
        assert_eq!(quoted(b"k\xff"), r"`k\xff`");
        assert_eq!(quoted(&[b'k'; 64]).len(), 66);
        let long = quoted(&[0; 4096]);
        assert!(long.ends_with("...` (4096 bytes)") && long.len() < 300, "{long}");
    }

    #[test]
    fn a_token_is_added_to_the_metadata_unless_it_is_empty_or_too_long() {
        let status = Reason::NoLeader.status("shard 3", &[("shard", "3".into())]);
        let info = |status: &Status| status.get_details_error_info().unwrap();

        let short = with_token(&status, "resume_token", &Bytes::from_static(b"token"));
        assert_eq!(Reason::of(&short), Some(Reason::NoLeader));
        assert_eq!(info(&short).metadata["shard"], "3");
        assert_eq!(info(&short).metadata["resume_token"], "dG9rZW4=");
        assert!(short.get_details_retry_info().is_some());

        for token in [Bytes::new(), vec![0; TOKEN_BYTES_MAX + 1].into()] {
            let without = with_token(&short, "resume_token", &token);
            assert!(!info(&without).metadata.contains_key("resume_token"));
        }
        let cancelled = Status::cancelled("gone");
        let foreign = with_token(&cancelled, "resume_token", &Bytes::from_static(b"token"));
        assert!(foreign.get_details_error_info().is_none());
    }
}
