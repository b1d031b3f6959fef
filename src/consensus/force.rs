//! Makes a replica the only voter of a group that has lost its majority.
//!
//! The replica gets entries from a leader that does not exist, in a term above those of all survivors: the new members,
//! and a command. It keeps its whole log, whose end may be acknowledged. Then it is elected as usual, which waits out
//! any lease.
//!
//! Not here: the choice of the replica (`tombolo-service`), and the lost nodes ([`crate::fence`]).

use std::collections::BTreeMap;
use std::io;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tombolo_core::command::{decode_batch, encode_batch};
use tombolo_core::{Command, level, split};
use tombolo_proto::internal::v1 as pb;

use crate::bootstrap::FIRST_ENTRY;
use crate::group::Group;
use crate::types::{self, Entry, Membership, NO_NODE, TypeConfig, Vote, log_id, log_id_to_wire};

const BLANKS_PER_APPEND: u64 = 4096;
/// How far back the last write is searched.
const SEARCHED_ENTRIES_MAX: u64 = 256;

type Payload = <TypeConfig as openraft::RaftTypeConfig>::Payload;

impl Group {
    /// The ends of all logs of this node, also of those whose replicas are closed.
    pub fn describe_logs(&self) -> Vec<pb::Survivor> {
        let describe = |group| {
            let state = self.node_log().group(group).state();
            pb::Survivor {
                shard: group.try_into().unwrap_or(u32::MAX),
                term: state.vote.map_or(0, |it| it.term),
                last: state
                    .last
                    .max(state.purged)
                    .map(|it| log_id_to_wire(&types::log_id_from_log(it))),
                committed: state.committed.max(state.purged).map_or(0, |it| it.index),
                ..Default::default()
            }
        };
        self.node_log().groups().into_iter().map(describe).collect()
    }

    /// Adds what only an open replica knows. Blocks on the disk.
    pub fn describe_survivor(&self, survivor: &mut pb::Survivor) {
        let (replica, members) = (self.replica(), self.latest_members());
        let voters = |it: &std::collections::BTreeSet<u64>| pb::Voters {
            nodes: it.iter().copied().collect(),
        };
        survivor.voters = members.get_joint_config().iter().map(voters).collect();
        survivor.committed =
            survivor.committed.max(self.store().applied().map_or(0, |it| it.index));
        survivor.is_open = true;
        let has_begun = !survivor.voters.is_empty() && self.log().state().last != Some(FIRST_ENTRY);
        survivor.has_data = has_begun && !replica.rebuild.is_running();
        survivor.is_damaged = replica.lacks_data();
        survivor.is_disputed = self.is_disputed();
        survivor.is_in_doubt = replica.claim().is_some();
        survivor.last_write_ms = self.last_write_ms().unwrap_or(0);
    }

    fn last_write_ms(&self) -> Option<u64> {
        let time_in = |index| {
            let entry = self.log().read(index..index + 1, 0).ok()?.pop()?;
            let EntryPayload::Normal(batch) = types::entry_from_log(entry).ok()?.payload else {
                return None;
            };
            decode_batch(batch.0).ok()?.commands.iter().rev().find_map(|command| match command {
                Command::Write(write) if !write.namespace.is_system() => {
                    Some(write.time.physical_ms())
                }
                Command::Step(step) => Some(step.part()?.write.time.physical_ms()),
                _ => None,
            })
        };
        let last = self.last_index();
        (last.saturating_sub(SEARCHED_ENTRIES_MAX)..=last).rev().find_map(time_in)
    }

    /// Makes this replica the only voter, and `command` the first that it executes as such. `child` has the
    /// keys of a shard that a split has created, for a replica that starts empty.
    ///
    /// # Errors
    /// If the replica has stopped, or has changed since it was described.
    pub async fn force(
        &self,
        order: &pb::Force,
        region: &str,
        child: Option<split::Position>,
        command: &Command,
    ) -> io::Result<()> {
        // A replica without data takes its log for committed, and would skip other entries at those indexes.
        while self.last_index() < order.committed {
            let count = BLANKS_PER_APPEND.min(order.committed - self.last_index());
            self.append_forced(order.term, (0..count).map(|_| EntryPayload::Blank).collect())
                .await?;
        }
        let (own, member) = (self.node().0, types::Member { region: region.to_owned() });
        let learners = order.survivors.iter().copied().filter(|it| self.members().contains(it));
        let nodes = BTreeMap::from_iter(learners.chain([own]).map(|it| (it, member.clone())));
        let members = Membership::new(vec![[own].into()], nodes).map_err(io::Error::other)?;
        let begin = child.filter(|_| self.store().position().is_none()).map(Command::BeginChild);
        let commands = Vec::from_iter(begin.iter().chain([command]).map(|it| it.to_bytes()));
        let batch = encode_batch(level::OLDEST, self.branch(), &commands);
        tracing::warn!(shard = %self.shard(), order.term, "forcing this replica to be the only voter");
        // In one append, so that no crash leaves the members without the command.
        let payloads =
            vec![EntryPayload::Membership(members), EntryPayload::Normal(types::Command(batch))];
        self.append_forced(order.term, payloads).await
    }

    async fn append_forced(&self, term: u64, payloads: Vec<Payload>) -> io::Result<()> {
        let prev_log_id = self.last_log_id();
        let indexes = prev_log_id.map_or(0, |it| it.index + 1)..;
        let entry = |(payload, index)| Entry { log_id: log_id(term, NO_NODE, index), payload };
        let entries = payloads.into_iter().zip(indexes).map(entry).collect();
        let vote = Vote::new_committed(term, NO_NODE);
        let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None };
        match self.raft().append_entries(request).await.map_err(io::Error::other)? {
            Ok(_) => Ok(()),
            Err(_) => Err(io::Error::other("the replica has changed meanwhile")),
        }
    }
}
