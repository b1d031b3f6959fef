//! How far each region is with an erasure of keys, by its entries in the catalog.

use tombolo_core::{
    Actor, Dot, MemberState, NamespaceId,
    catalog::{CompleteBackup, Region},
    erasure::{ErasureMarks, ErasureProgress, KeyErasure, Selection},
};
use tombolo_edge::convert::{timestamp, to_u32};
use tombolo_proto::v1::{self as pb, ErasureState};
use tombolo_shard::Shards;

use crate::policy_status;

/// Where values may remain that no region can report on, beside backups.
const OUT_OF_REACH: [&str; 3] =
    ["nodes that were removed from their region", "receivers of sinks", "dumps"];

/// The regions that may have keys of a namespace.
pub(super) struct Regions(Vec<Row>);

struct Row {
    region: Region,
    progress: Option<ErasureProgress>,
    marks: ErasureMarks,
    /// For a region that is no holder: what its erasure of the whole namespace waits for.
    leaving: Option<Vec<String>>,
    backup: Option<CompleteBackup>,
}

impl Regions {
    pub(super) fn of(shards: &Shards, namespace: NamespaceId) -> Self {
        let (topology, view) = (shards.topology(), shards.topology().policies.current());
        let listed = view.key_erasures.get(&namespace).cloned().unwrap_or_default();
        let policy = view.namespaces.get(&namespace);
        let rollout = policy_status::of(topology, &view, namespace).regions;
        let row = |region: &Region| {
            let is_holder = policy.is_none_or(|it| it.policy.version.holds(region.id));
            let rollout = rollout.iter().find(|it| it.region == region.name);
            let leaving = match rollout {
                _ if is_holder => None,
                Some(rollout) if !rollout.finished => Some(rollout.waits_for.clone()),
                Some(_) | None => return None,
            };
            let (member, progress) = (region.member(), listed.progress.get(&region.id).cloned());
            // An old disk image may have brought the values back.
            let marks = match member.state {
                MemberState::Regressed => ErasureMarks::default(),
                _ => listed.marks_of(Actor { region: region.id, incarnation: member.incarnation }),
            };
            let backup = shards.catalog().backups_of(&region.name).and_then(|it| it.complete);
            Some(Row { region: region.clone(), progress, marks, leaving, backup })
        };
        Self(topology.regions().iter().filter_map(row).collect())
    }

    pub(super) fn encode_erasure(&self, erasure: &KeyErasure) -> pb::Erasure {
        let id = erasure.id;
        let has_ended =
            |row: &Row| matches!(row.state(id), ErasureState::Finished | ErasureState::Excluded);
        let written_again = self.0.iter().any(|row| row.has_written_again(id));
        pb::Erasure { finished: self.0.iter().all(has_ended), written_again, ..encode_new(erasure) }
    }

    pub(super) fn status(&self, erasure: &KeyErasure) -> pb::GetErasureResponse {
        pb::GetErasureResponse {
            erasure: Some(self.encode_erasure(erasure)),
            regions: self.0.iter().map(|row| self.encode_row(row, erasure.id)).collect(),
            not_confirmed: OUT_OF_REACH.map(String::from).into(),
        }
    }

    fn encode_row(&self, row: &Row, id: Dot) -> pb::RegionErasure {
        let state = row.state(id);
        let finished_at =
            row.progress.as_ref().filter(|_| state == ErasureState::Finished).map(|it| it.time);
        let last_backup = row.backup.as_ref().map(|backup| pb::LastBackup {
            name: backup.name.clone(),
            place: backup.place.clone(),
            begin_time: Some(timestamp(backup.begun)),
            may_have_values: finished_at.is_none_or(|time| backup.begun <= time),
        });
        let waits_for = match state {
            ErasureState::Running | ErasureState::Cleared => self.waits_of(row, id),
            ErasureState::Excluded if row.region.member().state == MemberState::Fenced => {
                let name = &row.region.name;
                vec![format!(
                    "`tombolo ctl region add {name}`, or for its removal and the wiping of its disks"
                )]
            }
            _ => Vec::new(),
        };
        pb::RegionErasure {
            region: row.region.name.clone(),
            state: state.into(),
            waits_for,
            last_backup,
            clean_backups_time: finished_at.map(timestamp),
            written_again: row.has_written_again(id),
        }
    }

    fn waits_of(&self, row: &Row, id: Dot) -> Vec<String> {
        let name = &row.region.name;
        if row.region.member().state == MemberState::Regressed {
            return vec![format!("`tombolo ctl region recover {name}`")];
        }
        if let Some(waits) = &row.leaving {
            return waits.clone();
        }
        let is_silent =
            |it: &Row| !it.marks.deleted.covers(id) && it.state(id) == ErasureState::Running;
        let others =
            self.0.iter().filter(|other| other.region.id != row.region.id && is_silent(other));
        let mut waits = row.progress.as_ref().map(|it| it.waits_for.clone()).unwrap_or_default();
        if is_silent(row) {
            waits.insert(0, "its shards to delete the values".to_owned());
        } else {
            waits.extend(
                others.map(|other| format!("`{}` to delete the values", other.region.name)),
            );
        }
        if waits.is_empty() {
            waits.push("its shards to remove the keys from their change logs, which every sink and continuous backup must read first, for up to a day, and from any unfinished repair or import".to_owned());
        }
        waits
    }
}

impl Row {
    fn has_written_again(&self, id: Dot) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.marks.rewritten.contains(&id))
    }

    fn state(&self, id: Dot) -> ErasureState {
        if self.marks.finished.covers(id) {
            ErasureState::Finished
        } else if self.region.member().state.is_excluded() {
            ErasureState::Excluded
        } else if self.marks.cleared.covers(id) {
            ErasureState::Cleared
        } else {
            ErasureState::Running
        }
    }
}

pub(super) fn encode_new(erasure: &KeyErasure) -> pb::Erasure {
    let (kind, prefix_bytes, hash) = match erasure.selection.clone() {
        Selection::Key(hash) => (pb::ErasureKind::Key, 0, hash),
        Selection::Prefix(length, hash) => (pb::ErasureKind::Prefix, to_u32(length), hash),
        Selection::Expired => (pb::ErasureKind::Expired, 0, Default::default()),
    };
    let (id, erase_time) = (erasure.id.to_string(), Some(timestamp(erasure.time)));
    pb::Erasure { id, erase_time, kind: kind.into(), hash, prefix_bytes, ..Default::default() }
}
