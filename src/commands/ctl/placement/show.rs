//! The output of `ctl placement status`.

use std::io::{self, Write};

use indicatif::DecimalBytes;
use tombolo_client::proto as v1;
use tombolo_health::show::{by_reason, counted, list};
use tombolo_text::printable;

use crate::output::{Format, MessageJson, json, table_with_optional};

/// While it waits, the command prints a line for each of so many parts of a copy.
const PROGRESS_STEPS: u64 = 5;

pub(crate) fn print(
    placement: &v1::GetPlacementResponse,
    format: Format,
    all_shards: bool,
    out: &mut dyn Write,
) -> io::Result<()> {
    if format.is_json() {
        return json(out, format, &MessageJson::new(placement));
    }
    writeln!(out, "{}\n", title(placement))?;
    print_nodes(placement, out)?;
    if all_shards {
        writeln!(out)?;
        print_shards(&placement.shards, out)?;
    }
    let moves = placement.moves.iter().map(|it| {
        let mut line = show_move(it);
        if it.to_node_id != 0 && it.total_bytes > 0 {
            let copied = DecimalBytes(it.copied_bytes.min(it.total_bytes));
            line = format!("{line}, {copied} of {}", DecimalBytes(it.total_bytes));
        }
        if it.waits_for.is_empty() { line } else { format!("{line}: {}", it.waits_for) }
    });
    let mut lines = Vec::from_iter(moves.chain(obstacles(placement)));
    let stale = Vec::from_iter(placement.nodes.iter().filter(|it| it.stale_replicas > 0));
    if !stale.is_empty() {
        let nodes = list("node", stale.iter().map(|it| it.node_id));
        lines.push(format!(
            "waiting  {nodes}: replicas that have moved away or split are not dropped yet"
        ));
    }
    if !lines.is_empty() {
        writeln!(out)?;
    }
    lines.iter().try_for_each(|line| writeln!(out, "{}", printable(line)))
}

/// What keeps a region from being stable, in lines that change only now and then.
pub(super) fn progress(placement: &v1::GetPlacementResponse) -> Vec<String> {
    let moves = placement.moves.iter().map(|it| {
        match it.copied_bytes.saturating_mul(PROGRESS_STEPS).checked_div(it.total_bytes) {
            Some(steps @ 1..) => {
                format!("{}, {}%", show_move(it), steps.min(PROGRESS_STEPS) * 100 / PROGRESS_STEPS)
            }
            Some(0) | None => show_move(it),
        }
    });
    moves.chain(obstacles(placement)).collect()
}

fn title(placement: &v1::GetPlacementResponse) -> String {
    let v1::GetPlacementResponse { replicas, nodes, shards, moves, blocked, .. } = placement;
    if !placement.placed {
        return "every node hosts every shard: placement begins once all shards have a leader"
            .to_owned();
    }
    let state = match (moves.len(), blocked.len()) {
        _ if placement.stable => "stable".to_owned(),
        (0, 0) if placement.splitting => "splitting".to_owned(),
        (0, 0) => "waiting".to_owned(),
        (moving, 0) => format!("{moving} moving"),
        (moving, blocked) => format!("{moving} moving, {blocked} blocked"),
    };
    format!(
        "{} on {}, {}{} of each: {state}{}",
        counted(shards.iter().filter(|it| !it.sealed).count(), "shard"),
        counted(nodes.len(), "node"),
        if nodes.len() < *replicas as usize { "up to " } else { "" },
        counted(replicas, "replica"),
        if placement.paused { ", paused" } else { "" },
    )
}

fn print_nodes(placement: &v1::GetPlacementResponse, out: &mut dyn Write) -> io::Result<()> {
    let percent = |part: u64, whole: u64| match whole {
        0 => "-".to_owned(),
        _ => format!("{:.0}%", 100.0 * part as f64 / whole as f64),
    };
    // Every node has the catalog's shard, but after a split it holds no users' keys.
    let sealed = placement.shards.iter().filter(|it| it.sealed).count() as u64;
    let row = |it: &v1::NodePlacement| {
        let states = [
            (it.responds, "up"),
            (!it.responds, if it.down { "down" } else { "unreachable" }),
            (it.drained, "drained"),
            (it.leaving, "leaving"),
        ];
        [
            it.node_id.to_string(),
            it.zone.clone(),
            Vec::from_iter(states.iter().filter_map(|&(is, state)| is.then_some(state))).join(", "),
            it.replicas.to_string(),
            percent(
                u64::from(it.replicas).saturating_sub(sealed),
                placement.shards.len() as u64 - sealed,
            ),
            it.leaders.to_string(),
            DecimalBytes(it.bytes).to_string(),
            percent(it.disk_bytes.saturating_sub(it.disk_free_bytes), it.disk_bytes),
        ]
    };
    let mut nodes = Vec::from_iter(&placement.nodes);
    nodes.sort_by_key(|&it| (&it.zone, it.node_id));
    let header = ["NODE", "ZONE", "STATE", "REPLICAS", "SHARE", "LEADS", "DATA", "DISK USED"];
    table_with_optional(out, header, nodes.into_iter().map(row), &["ZONE"])
}

fn print_shards(shards: &[v1::ShardPlacement], out: &mut dyn Write) -> io::Result<()> {
    let join = |nodes: &[u64]| Vec::from_iter(nodes.iter().map(u64::to_string)).join(",");
    let row = |it: &v1::ShardPlacement| {
        [
            it.shard.to_string(),
            if it.leader_node_id == 0 { "none".to_owned() } else { it.leader_node_id.to_string() },
            join(&it.hosts),
            join(&it.next),
            DecimalBytes(it.bytes).to_string(),
            match (it.catalog, it.sealed) {
                (true, true) => "has only the catalog, and all nodes keep a copy",
                (true, false) => "has the catalog, so all nodes keep a copy",
                (false, _) => "",
            }
            .to_owned(),
        ]
    };
    let header = ["SHARD", "LEADER", "HOSTS", "NEXT", "DATA", "NOTE"];
    table_with_optional(out, header, shards.iter().map(row), &["NEXT", "NOTE"])
}

fn show_move(it: &v1::ReplicaMove) -> String {
    match (it.from_node_id, it.to_node_id) {
        (0, to) => format!("adding   shard {} to node {to}", it.shard),
        (from, 0) => format!("removing shard {} from node {from}", it.shard),
        (from, to) => format!("moving   shard {} from node {from} to node {to}", it.shard),
    }
}

/// The blocked moves, and what the shards without a move wait for.
fn obstacles(placement: &v1::GetPlacementResponse) -> impl Iterator<Item = String> {
    let blocked = by_reason(placement.blocked.iter().map(|it| (it.shard, &it.reason)));
    let waiting =
        placement.shards.iter().filter(|it| it.next.is_empty() && !it.waits_for.is_empty());
    let waiting = by_reason(waiting.map(|it| (it.shard, &it.waits_for)));
    let blocked = blocked.into_iter().map(|it| format!("blocked  {it}"));
    let split = "the shards are splitting; see `tombolo ctl shards list`";
    let waiting = waiting.into_iter().chain(placement.splitting.then(|| split.to_owned()));
    blocked.chain(waiting.map(|it| format!("waiting  {it}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_has_shares_moves_and_reasons_and_escapes_zones() {
        let node = |node_id, zone: &str, replicas| v1::NodePlacement {
            node_id,
            zone: zone.to_owned(),
            replicas,
            responds: node_id == 2,
            leaving: node_id == 2,
            disk_bytes: 100,
            disk_free_bytes: 15,
            ..Default::default()
        };
        let reason = "no node in zone c\x1b has room";
        let placement = v1::GetPlacementResponse {
            placed: true,
            replicas: 3,
            nodes: vec![node(2, "c\x1b", 24), node(7, "a", 12)],
            shards: vec![v1::ShardPlacement::default(); 48],
            moves: vec![v1::ReplicaMove {
                shard: 31,
                from_node_id: 2,
                to_node_id: 7,
                copied_bytes: 1_200_000_000,
                total_bytes: 4_100_000_000,
                ..Default::default()
            }],
            blocked: [40, 41]
                .map(|shard| v1::BlockedMove { shard, reason: reason.to_owned() })
                .into(),
            ..Default::default()
        };
        let mut text = Vec::new();
        print(&placement, Format::Table, false, &mut text).unwrap();
        let expected = r"48 shards on 2 nodes, up to 3 replicas of each: 1 moving, 2 blocked

NODE  ZONE   STATE        REPLICAS  SHARE  LEADS  DATA  DISK USED
7     a      unreachable  12        25%    0      0 B   85%
2     c\x1b  up, leaving  24        50%    0      0 B   85%

moving   shard 31 from node 2 to node 7, 1.20 GB of 4.10 GB
blocked  shards 40 and 41: no node in zone c\x1b has room
";
        assert_eq!(String::from_utf8(text).unwrap(), expected);
        assert_eq!(progress(&placement)[0], "moving   shard 31 from node 2 to node 7, 20%");
    }
}
