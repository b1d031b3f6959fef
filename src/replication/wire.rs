//! Converts between the messages of the link protocol and the types of `tombolo_core`.

use std::{collections::BTreeSet, ops::RangeInclusive};

use bytes::Bytes;
use prost::Message;
use tombolo_core::{
    Actor, Member, MemberState, Members, RegionId, VersionVector,
    branch::Branches,
    catalog::Namespace,
    codec::{Codec, Reader, Writer},
    level::{OLDEST, of_region, understood},
    policy::{Epoch, Stamp},
    relay::RelayRequest,
    reports::Report,
    vector::{ACTORS_MAX, SEQ_MAX},
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{
    Shards,
    catalog::{Region, Topology},
};
use tonic::{
    Status,
    metadata::{MetadataMap, MetadataValue},
};

use crate::LINK_PROTOCOLS;

/// The metadata key of a [`pb::LinkIdentity`].
const IDENTITY: &str = "x-tombolo-link-identity-bin";

pub(crate) fn encode_frontier(frontier: &VersionVector) -> Vec<pb::VectorEntry> {
    frontier.iter().map(|(actor, seq)| encode_entry(actor, seq)).collect()
}

fn encode_entry(actor: Actor, seq: u64) -> pb::VectorEntry {
    pb::VectorEntry { region: u32::from(actor.region.0), incarnation: actor.incarnation, seq }
}

pub(crate) fn encode_actors(actors: &BTreeSet<Actor>) -> Vec<pb::VectorEntry> {
    actors.iter().map(|&actor| encode_entry(actor, 0)).collect()
}

pub(crate) fn decode_actors(entries: &[pb::VectorEntry]) -> Result<BTreeSet<Actor>, Status> {
    check_count("actors", entries.len())?;
    entries.iter().map(|entry| decode_actor(entry.region, entry.incarnation)).collect()
}

pub(crate) fn decode_frontier(entries: Vec<pb::VectorEntry>) -> Result<VersionVector, Status> {
    check_count("actors", entries.len())?;
    entries
        .into_iter()
        .map(|entry| {
            if entry.seq > SEQ_MAX {
                let text = format!("sequence number {} is too large", entry.seq);
                return Err(Status::invalid_argument(text));
            }
            let region = decode_region(entry.region)?;
            Ok((Actor { region, incarnation: entry.incarnation }, entry.seq))
        })
        .collect()
}

/// The reason not to accept another region's data.
pub(crate) fn too_many_actors() -> String {
    format!("the peer has changes of more than {ACTORS_MAX} regions and incarnations")
}

fn check_count(items: &str, count: usize) -> Result<(), Status> {
    if count <= ACTORS_MAX {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("{count} {items} exceed the limit of {ACTORS_MAX}")))
}

pub(crate) fn decode_region(number: u32) -> Result<RegionId, Status> {
    u16::try_from(number)
        .map(RegionId)
        .map_err(|_| Status::invalid_argument(format!("region number {number} exceeds 65535")))
}

pub(crate) fn encode_member(region: RegionId, member: Member) -> pb::RegionMember {
    pb::RegionMember {
        region: u32::from(region.0),
        incarnation: member.incarnation,
        state: u32::from(member.state.to_byte()),
        decision: Bytes::new(),
    }
}

pub(crate) fn decode_member(member: pb::RegionMember) -> Result<(RegionId, Member), Status> {
    let state = u8::try_from(member.state).ok().and_then(MemberState::from_byte);
    let state = state.ok_or_else(|| {
        let text = format!("this version does not support region state {}", member.state);
        Status::invalid_argument(text)
    })?;
    let actor = decode_actor(member.region, member.incarnation)?;
    Ok((actor.region, Member { incarnation: actor.incarnation, state }))
}

fn decode_actor(region: u32, incarnation: u32) -> Result<Actor, Status> {
    if incarnation == 0 {
        return Err(Status::invalid_argument("incarnations start at 1"));
    }
    Ok(Actor { region: decode_region(region)?, incarnation })
}

pub(crate) fn encode_members(members: &Members) -> Vec<pb::RegionMember> {
    members.iter().map(|(region, member)| encode_member(region, member)).collect()
}

pub(crate) fn decode_members(members: Vec<pb::RegionMember>) -> Result<Members, Status> {
    check_count("regions", members.len())?;
    members.into_iter().map(decode_member).collect()
}

pub(crate) fn encode_branches(branches: &Branches) -> Bytes {
    Writer::exact(|writer| branches.encode(writer))
}

pub(crate) fn decode_branches(bytes: Bytes) -> Result<Branches, Status> {
    let mut reader = Reader::new("branches", bytes);
    let branches = Branches::decode(&mut reader).and_then(|it| reader.finish().map(|()| it));
    branches.map_err(|error| Status::invalid_argument(error.to_string()))
}

pub(crate) fn encode_report(report: &Report) -> pb::Report {
    pb::Report {
        region: u32::from(report.region.region.0),
        incarnation: report.region.incarnation,
        frontier: encode_frontier(&report.frontier),
        members: encode_members(&report.members),
    }
}

pub(crate) fn decode_report(report: pb::Report) -> Result<Report, Status> {
    Ok(Report {
        region: decode_actor(report.region, report.incarnation)?,
        frontier: decode_frontier(report.frontier)?,
        members: decode_members(report.members)?,
    })
}

pub(crate) fn encode_stamp(stamp: Stamp) -> Option<pb::LinkStamp> {
    (stamp != Stamp::ZERO).then(|| pb::LinkStamp {
        version: stamp.version,
        author: u32::from(stamp.author.0),
        epoch: stamp.epoch.to_bits(),
    })
}

pub(crate) fn decode_stamp(stamp: Option<pb::LinkStamp>) -> Result<Stamp, Status> {
    let Some(pb::LinkStamp { version, author, epoch }) = stamp else { return Ok(Stamp::ZERO) };
    Ok(Stamp { version, author: decode_region(author)?, epoch: Epoch::from_bits(epoch) })
}

/// A checksum of the variable-length parts of a message.
pub(crate) fn checksum<'a>(parts: impl IntoIterator<Item = &'a Bytes>) -> u64 {
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.digest()
}

/// Identifies this region to the region `to`, in the first message of every stream.
pub(crate) fn link_identity(topology: &Topology, own: Member, to: &Region) -> pb::LinkIdentity {
    pb::LinkIdentity {
        cluster_id: topology.cluster_id.clone(),
        from_region: topology.local_name(),
        to_region: to.name.clone(),
        from_region_number: u32::from(topology.region.0),
        shard_count: u32::from(topology.tree().founding()),
        protocol: *LINK_PROTOCOLS.end(),
        oldest_protocol: *LINK_PROTOCOLS.start(),
        level: understood(topology.levels.of(topology.region)),
        written_level: topology.written_level(),
        from_incarnation: own.incarnation,
        from_joining: own.state.is_joining(),
        key_fingerprints: topology.key.fingerprints(),
        catalog_home: u32::from(topology.configured_home.0),
        lost_directories: topology.fence.current().lost_directories,
        process: Some(pb::LinkProcess {
            id: topology.process,
            node_id: topology.node.0,
            link_address: topology.addresses.link.clone(),
        }),
    }
}

/// Identifies this region to the region `to`, in the metadata of a unary call on the link port.
pub fn identify_call(shards: &Shards, to: &Region, metadata: &mut MetadataMap) {
    let own = shards.catalog_shard().own_member();
    let identity = link_identity(shards.topology(), own, to).encode_to_vec();
    metadata.insert_bin(IDENTITY, MetadataValue::from_bytes(&identity));
}

/// Whether a call on the link port comes from another region, not from a client.
pub fn is_from_region(metadata: &MetadataMap) -> bool {
    metadata.contains_key(IDENTITY)
}

pub(crate) fn call_identity(metadata: &MetadataMap) -> Option<pb::LinkIdentity> {
    let identity = metadata.get_bin(IDENTITY)?.to_bytes().ok()?;
    pb::LinkIdentity::decode(identity).ok()
}

/// Checks that the peer's configuration matches, and returns the peer in its current incarnation.
///
/// # Errors
/// FAILED_PRECONDITION with the difference and its remedy.
pub(crate) fn check_identity(
    topology: &Topology,
    identity: Option<pb::LinkIdentity>,
) -> Result<Actor, Status> {
    read_identity(topology, identity, true)
}

/// Like [`check_identity`]. Only if the peer `is_believed`, this node adopts its release levels, its lost
/// directories and its setting `catalog.home`.
pub(crate) fn read_identity(
    topology: &Topology,
    identity: Option<pb::LinkIdentity>,
    is_believed: bool,
) -> Result<Actor, Status> {
    let identity =
        identity.ok_or_else(|| Status::invalid_argument("the first message has no identity"))?;
    let refuse = |text: String| Err(Status::failed_precondition(text));
    if identity.cluster_id != topology.cluster_id {
        return refuse(format!(
            "cluster `{}` called cluster `{}`: check cluster_id and the link addresses in the \
             caller's configuration",
            identity.cluster_id, topology.cluster_id
        ));
    }
    if identity.to_region != topology.local_name() {
        return refuse(format!(
            "region `{}` called region `{}` but this is region `{}`: check [[regions]].link in \
             the caller's configuration",
            identity.from_region,
            identity.to_region,
            topology.local_name()
        ));
    }
    if identity.shard_count != u32::from(topology.tree().founding()) {
        return refuse(format!(
            "region `{}` has {} shards and region `{}` has {}: all regions of a cluster must have \
             the same number of shards in the setting `shards`, which a split does not change",
            identity.from_region,
            identity.shard_count,
            topology.local_name(),
            topology.tree().founding()
        ));
    }
    check_protocols(&identity, &LINK_PROTOCOLS).map_err(Status::failed_precondition)?;
    if is_believed && topology.region_named(&identity.from_region).is_some() {
        topology.levels.raise_needed(identity.written_level);
    }
    let own_level = topology.levels.of(topology.region);
    check_levels(&identity, &topology.region_name, own_level, topology.written_level())
        .map_err(Status::failed_precondition)?;
    match topology.region_named(&identity.from_region) {
        Some(region) if u32::from(region.id.0) == identity.from_region_number => {
            let peer = Actor { region: region.id, incarnation: identity.from_incarnation };
            if !is_believed {
                return Ok(peer);
            }
            // A node that was declared lost ends here, before it can adopt a decision about its region.
            let fence =
                pb::Fence { lost_directories: identity.lost_directories, ..Default::default() };
            topology.fence.join(&fence).map_err(|error| Status::unavailable(error.to_string()))?;
            let reporter = tombolo_shard::catalog::Reporter::Region(region.id);
            topology.regions.homes.report(reporter, identity.catalog_home);
            // Before any heartbeat, so that a new cluster's first writes have the newest level.
            if !identity.from_joining {
                topology.levels.raise(region.id, tombolo_core::level::released(identity.level));
            }
            Ok(peer)
        }
        Some(region) => refuse(format!(
            "region `{}` has number {} in its own configuration and {} in this one: [[regions]] \
             must be the same everywhere",
            identity.from_region, identity.from_region_number, region.id
        )),
        None => refuse(format!(
            "region `{}` is not a member of this cluster: add it with `tombolo ctl region add {} \
             --number {}`",
            identity.from_region, identity.from_region, identity.from_region_number
        )),
    }
}

/// Checks that there is a version of the link protocol that both sides support.
fn check_protocols(
    identity: &pb::LinkIdentity,
    supported: &RangeInclusive<u32>,
) -> Result<(), String> {
    let newest = identity.protocol;
    let oldest = if identity.oldest_protocol == 0 { newest } else { identity.oldest_protocol };
    if oldest <= *supported.end() && *supported.start() <= newest {
        return Ok(());
    }
    Err(format!(
        "region `{}` supports the versions {oldest} to {newest} of the link protocol, and this node {} to \
         {}: upgrade the older one",
        identity.from_region,
        supported.start(),
        supported.end()
    ))
}

/// Checks that each of the two regions understands what the other writes.
fn check_levels(
    identity: &pb::LinkIdentity,
    own_name: &str,
    own_level: u32,
    own_written_level: u32,
) -> Result<(), String> {
    let peer = &identity.from_region;
    let behind = |writer: &str, written: u32, reader: &str, level: u32| {
        let (written, level) = (of_region(written), of_region(level));
        format!(
            "region `{writer}` writes at release level {written}, and region `{reader}` has level {level}: \
             upgrade `{reader}`, and run `tombolo ctl upgrade finish` there; a new region gets its level \
             when a majority of its nodes have started"
        )
    };
    // A region without a level has the first.
    let level = identity.level.max(1);
    let written = identity.written_level;
    if understood(own_level) < written {
        return Err(behind(peer, written, own_name, own_level));
    }
    if understood(level) < own_written_level {
        return Err(behind(own_name, own_written_level, peer, level));
    }
    // It would pass this region's changes on to a region that cannot read them. A joining region has heard no levels yet.
    if (1..OLDEST).contains(&written) && !identity.from_joining {
        return Err(format!(
            "region `{peer}` still writes at release level {}: upgrade it, or run `tombolo ctl upgrade finish` \
             in all regions",
            of_region(written)
        ));
    }
    Ok(())
}

pub(crate) fn subscribe(
    namespace: &Namespace,
    frontier: &VersionVector,
    stamp: Stamp,
    relayed: &RelayRequest,
    continues: bool,
) -> pb::PullRequest {
    let numbers = |regions: &BTreeSet<RegionId>| regions.iter().map(|it| u32::from(it.0)).collect();
    let subscribe = pb::Subscribe {
        namespace: namespace.id.0,
        created: namespace.created.to_bits(),
        frontier: encode_frontier(frontier),
        origins: numbers(&relayed.changes),
        reports: numbers(&relayed.reports),
        omits_own: relayed.omits_own,
        continues,
        stamp: encode_stamp(stamp),
    };
    pb::PullRequest { body: Some(pb::pull_request::Body::Subscribe(subscribe)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(protocols: (u32, u32), level: u32, written_level: u32) -> pb::LinkIdentity {
        let (oldest_protocol, protocol) = protocols;
        let from_region = "eu".to_owned();
        pb::LinkIdentity {
            from_region,
            oldest_protocol,
            protocol,
            level,
            written_level,
            ..Default::default()
        }
    }

    #[test]
    fn regions_need_a_common_version_of_the_link_protocol() {
        let check = |protocols| check_protocols(&identity(protocols, 0, 0), &(7..=8)).is_ok();
        // Older versions do not state the oldest.
        assert_eq!([(0, 6), (0, 7), (0, 8), (0, 9)].map(check), [false, true, true, false]);
        assert_eq!([(5, 6), (6, 7), (8, 9), (9, 10)].map(check), [false, true, true, false]);
    }

    #[test]
    fn a_region_that_writes_below_the_oldest_level_is_refused_unless_it_joins() {
        let unfinished = identity((7, 7), OLDEST, 7);
        let refusal = check_levels(&unfinished, "us", OLDEST, OLDEST).unwrap_err();
        assert!(refusal.contains("`eu` still writes at release level 4"), "{refusal}");
        let joining = pb::LinkIdentity { from_joining: true, ..unfinished };
        assert_eq!(check_levels(&joining, "us", OLDEST, OLDEST), Ok(()));
    }

    #[test]
    fn a_region_neither_sends_nor_receives_what_one_side_does_not_understand() {
        let check = |level, written, own, own_written| {
            check_levels(&identity((7, 7), level, written), "us", own, own_written)
        };
        for (level, written) in [(9, 9), (10, 9), (10, 10), (11, 9)] {
            assert_eq!(check(level, written, 9, 9), Ok(()), "{level} {written}");
        }
        let behind = check(11, 11, 9, 9).unwrap_err();
        assert!(behind.contains("`eu` writes at release level 6, and region `us` has level 5"));
        for (code, level) in [(0, 1), (8, 4)] {
            let behind = check(code, 0, 9, 9).unwrap_err();
            let text = format!("`us` writes at release level 5, and region `eu` has level {level}");
            assert!(behind.contains(&text), "{behind}");
        }
    }
}
