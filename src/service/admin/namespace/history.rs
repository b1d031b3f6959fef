//! `ListPolicyVersions`: the versions and failovers of a namespace, newest first.

use bytes::Bytes;
use tombolo_control::{HistoryCursor, HistoryEntry};
use tombolo_core::{
    NamespaceId,
    policy::{EpochKind, Wanted},
};
use tombolo_edge::{
    convert::{decode_page_size, decode_text_token, encode_text_token, timestamp},
    gateway::Gateway,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::catalog::Topology;
use tonic::Status;

use super::{encode_hold, policy};

/// With the largest policies, the response stays below 4 MiB.
const PAGE_SIZE_MAX: usize = 100;
/// Between the two keys in a page token. No key has it.
const SEPARATOR: u8 = b' ';

pub(super) fn list(
    gateway: &Gateway,
    namespace: NamespaceId,
    request: &pb::ListPolicyVersionsRequest,
) -> Result<pb::ListPolicyVersionsResponse, Status> {
    let (key, hash) = (gateway.token_key(), namespace.0);
    let limit = decode_page_size(request.page_size)?.min(PAGE_SIZE_MAX);
    let cursor = decode_text_token(key, hash, &request.page_token, decode_cursor)?;
    let page = gateway.catalog().policy_history(namespace, cursor.unwrap_or_default(), limit);
    let (entries, next) = page.map_err(|error| gateway.status(error))?;
    let next = next.map(|HistoryCursor { version, failover }| {
        let position = [version.unwrap_or_default(), failover.unwrap_or_default()].join(&SEPARATOR);
        encode_text_token(key, hash, &position)
    });
    Ok(pb::ListPolicyVersionsResponse {
        versions: entries.iter().map(|entry| encode(gateway.topology(), entry)).collect(),
        next_page_token: next.unwrap_or_default(),
    })
}

fn decode_cursor(position: &Bytes) -> Option<HistoryCursor> {
    let middle = position.iter().position(|&byte| byte == SEPARATOR)?;
    let key = |key: Bytes| (!key.is_empty()).then_some(key);
    let (version, failover) = (position.slice(..middle), position.slice(middle + 1..));
    Some(HistoryCursor { version: key(version), failover: key(failover) })
}

fn encode(topology: &Topology, entry: &HistoryEntry) -> pb::PolicyVersion {
    let author = entry.author();
    let common = pb::PolicyVersion {
        user: author.user.clone(),
        region: topology.region_name(author.region),
        create_time: Some(timestamp(author.time)),
        comment: author.comment.clone(),
        ..Default::default()
    };
    match entry {
        HistoryEntry::Version(version) => {
            let (settings, homes) = (version.settings.clone(), version.writers.homes.clone());
            pb::PolicyVersion {
                version: version.number,
                epoch: version.writers.epoch.count(),
                hold: encode_hold(settings.hold_ms),
                policy: Some(policy::encode(topology, &Wanted { settings, homes })),
                ..common
            }
        }
        HistoryEntry::Failover(failover) => pb::PolicyVersion {
            epoch: failover.writers.epoch.count(),
            failover: Some(pb::Failover {
                from_region: topology.region_name(failover.from),
                automatic: failover.writers.epoch.kind() == EpochKind::Automatic,
                homes: policy::encode_homes(topology, &failover.writers.homes),
            }),
            ..common
        },
    }
}
