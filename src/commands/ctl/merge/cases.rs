//! The conflicts on which a function is tried.

use crate::exit::Failure;
use crate::io::Io;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use tombolo_client::{
    ConflictFilter, Conflicts, Dot, Error, HybridTime, Keyspace, Version, proto as v1,
};
use tombolo_merge::Input;

/// The most entries that a conflict has in the ledger, unless many regions wrote the key.
const ENTRIES_PER_CONFLICT: usize = 16;

/// The arguments of one call.
pub(super) struct Case {
    /// `open`, `recorded` or `arguments`.
    pub(super) source: &'static str,
    pub(super) key: Bytes,
    pub(super) inputs: Vec<Input>,
}

/// The oldest open conflicts.
pub(super) async fn open(
    (conflicts, keys): (&Conflicts, &Keyspace),
    prefix: &Bytes,
    limit: usize,
    unreachable: &mut BTreeSet<String>,
    io: &mut Io,
) -> Result<Vec<Case>, Failure> {
    let list = conflicts.list_open(prefix, limit).await?;
    unreachable.extend(list.unreachable);
    if list.more {
        writeln!(io.err, "there are more than {limit} open conflicts; see --limit")?;
    }
    let mut cases = Vec::new();
    for row in list.rows {
        let mut got = keys.get(row.key).await?;
        // With a hold, the server lists the winner first, which may have an earlier time after a failover.
        match got.settle_time {
            Some(_) => got.versions.reverse(),
            None => got.versions.sort_by_key(|it| (it.time, it.dot)),
        }
        if got.in_conflict() {
            let input = |it: Version| Input {
                value: it.value,
                region: it.origin_region,
                time_ms: it.time.physical_ms(),
            };
            let inputs = got.versions.into_iter().map(input).collect();
            cases.push(Case { source: "open", key: got.key, inputs });
        }
    }
    Ok(cases)
}

/// The newest conflicts in the ledger: the values that lost to one write, and that write unless a function
/// made it.
pub(super) async fn recorded(
    conflicts: &Conflicts,
    prefix: &Bytes,
    limit: usize,
    unreachable: &mut BTreeSet<String>,
    io: &mut Io,
) -> Result<Vec<Case>, Failure> {
    let filter = ConflictFilter { key_prefix: prefix.clone(), ..ConflictFilter::default() };
    let list = conflicts.list(&filter, limit.saturating_mul(ENTRIES_PER_CONFLICT)).await?;
    unreachable.extend(list.unreachable);
    let (mut groups, mut positions) = (Vec::<Vec<v1::Conflict>>::new(), BTreeMap::new());
    for row in list.rows.into_iter().filter(|it| it.field_path.is_empty()) {
        let winner = row.winner.as_ref().and_then(|it| it.dot).map(Dot::from);
        let position = *positions.entry((row.key.clone(), winner)).or_insert(groups.len());
        groups.resize_with(groups.len().max(position + 1), Vec::new);
        groups[position].push(row);
    }
    if list.more || limit < groups.len() {
        writeln!(io.err, "there are more than {limit} recorded conflicts; see --limit")?;
    }
    let (mut cases, mut skipped) = (Vec::new(), 0);
    for group in groups.into_iter().take(limit) {
        let mut inputs = BTreeMap::new();
        for row in &group {
            let entry = match conflicts.get(&row.id).await {
                // The entry has expired since it was listed.
                Err(Error::NotFound { .. }) => continue,
                reply => reply?.conflict.unwrap_or_default(),
            };
            let is_result = entry.cause() == v1::ConflictCause::Merged;
            let versions = entry.loser.into_iter().chain(entry.winner.filter(|_| !is_result));
            inputs.extend(versions.filter_map(ordered_input));
        }
        if inputs.len() < 2 {
            skipped += 1;
            continue;
        }
        let (key, inputs) = (group[0].key.clone(), inputs.into_values().collect());
        cases.push(Case { source: "recorded", key, inputs });
    }
    if skipped > 0 {
        writeln!(
            io.err,
            "recorded conflicts that are skipped because only one value is left: {skipped}"
        )?;
    }
    Ok(cases)
}

/// The value of a version with its place in the order of inputs; `None` if it has none.
fn ordered_input(version: v1::Version) -> Option<((u64, Dot), Input)> {
    let v1::value::Kind::Data(value) = version.value?.kind? else { return None };
    let time_ms = HybridTime(version.hybrid_time).physical_ms();
    let input = Input { value, region: version.origin_region, time_ms };
    Some(((version.hybrid_time, version.dot?.into()), input))
}
