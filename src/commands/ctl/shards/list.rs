//! `ctl shards list`.

use std::io::Write;

use indicatif::DecimalBytes;
use serde::Serialize;
use tombolo_client::{Admin, proto as v1};
use tombolo_core::{ShardId, split::ShardTree};
use tombolo_text::printable;

use super::show;
use crate::{
    exit::{Exit, Failure},
    io::Io,
    output::{Format, MessageJson, json, label, table_with_optional},
};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ListJson<'a> {
    region: &'a str,
    founding_shard_count: u32,
    shards: Vec<ShardJson>,
    split: MessageJson,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShardJson {
    shard: u32,
    /// Of `positions` equal parts of the key hashes, from 0. Neither is set in a sealed shard.
    position: Option<u16>,
    positions: Option<u16>,
    leader_node_id: String,
    hosts: Vec<String>,
    bytes: String,
    catalog: bool,
}

pub(super) async fn list(admin: &Admin, format: Format, io: &mut Io) -> Result<Exit, Failure> {
    let (cluster, placement, status) =
        tokio::try_join!(admin.cluster(), admin.placement(), admin.split_status())?;
    let (region, founding_shard_count) = (cluster.region.as_str(), cluster.founding_shard_count);
    let tree = ShardTree::new(founding_shard_count.try_into().unwrap_or(u16::MAX));
    if format.is_json() {
        let shards = placement.shards.iter().map(|it| shard_json(tree, it)).collect();
        let split = MessageJson::new(&status);
        json(&mut io.out, format, &ListJson { region, founding_shard_count, shards, split })?;
        return Ok(Exit::Ok);
    }
    let count = placement.shards.iter().map(|it| u32::from(!it.sealed)).sum();
    let mut title = format!("region {region} has {}", show::shards(count));
    if count != founding_shard_count {
        title = format!("{title}; the cluster was created with {founding_shard_count}");
    }
    writeln!(io.out, "{}\n", printable(&title))?;
    let own = status.regions.iter().find(|it| it.region == region);
    let splits = own.and_then(|it| it.progress.as_ref()).map_or(&[][..], |it| &it.shards);
    let rows = placement.shards.iter().map(|it| row(tree, it, splits));
    let header = ["SHARD", "KEYS", "LEADER", "HOSTS", "DATA", "SPLIT"];
    table_with_optional(&mut io.out, header, rows, &["SPLIT"])?;
    if !status.finished && (founding_shard_count < status.wanted_count || 0 < status.round) {
        writeln!(io.out)?;
        for line in show::progress(&status) {
            writeln!(io.out, "{}", printable(&line))?;
        }
    }
    Ok(Exit::Ok)
}

fn shard_json(tree: ShardTree, it: &v1::ShardPlacement) -> ShardJson {
    let id = u16::try_from(it.shard).ok().filter(|_| !it.sealed);
    let position = id.and_then(|id| tree.position(ShardId(id)));
    ShardJson {
        shard: it.shard,
        position: position.map(|it| it.index),
        positions: position.map(|it| it.count),
        leader_node_id: it.leader_node_id.to_string(),
        hosts: it.hosts.iter().map(u64::to_string).collect(),
        bytes: it.bytes.to_string(),
        catalog: it.catalog,
    }
}

fn row(tree: ShardTree, it: &v1::ShardPlacement, splits: &[v1::ShardSplit]) -> [String; 6] {
    let ShardJson { positions, leader_node_id, hosts, .. } = shard_json(tree, it);
    let keys = match positions {
        Some(count) if it.catalog => format!("1/{count}, catalog"),
        Some(count) => format!("1/{count}"),
        None => "catalog".to_owned(),
    };
    let split = splits.iter().find(|split| split.shard == it.shard).map(|it| {
        let phase = label(it.phase().as_str_name(), "SPLIT_PHASE_");
        let [copied, total] = [it.copied_bytes, it.total_bytes].map(DecimalBytes);
        let is_copying = it.phase() == v1::SplitPhase::Preparing;
        if is_copying { format!("{phase}, {copied} of {total}") } else { phase }
    });
    [
        it.shard.to_string(),
        keys,
        if it.leader_node_id == 0 { "none".to_owned() } else { leader_node_id },
        hosts.join(","),
        DecimalBytes(it.bytes).to_string(),
        split.unwrap_or_default(),
    ]
}
