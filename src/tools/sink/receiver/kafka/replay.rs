//! Checks whether a consumer that replays the topic of changes ends with the namespace's contents.
//!
//! A partition that ends before an acknowledged offset has lost records: its topic was created again, or a replica
//! without them has become the leader. Offsets show both, also on brokers whose topics have no ids.

use std::collections::HashSet;

use super::{
    KafkaOptions,
    client::{Client, Settings},
    trouble::no_leader,
};
use crate::{
    position::{Position, Topic},
    receiver::Failure,
};

const REMEDY: &str = "for an exact copy, run a sink with a new name and an empty topic";

#[derive(Default)]
pub(super) struct Replay {
    /// `None` until a sink without a stored topic has checked it.
    pub(super) topic: Option<Topic>,
    /// Whether the position is behind some keys, which the sink does not send again.
    has_sent_keys: bool,
    /// How many partitions the topic has, including those that the sink does not use.
    partitions: usize,
    /// Each check reads the offsets of one more partition.
    checks: usize,
    /// Of the topics of changes and of notices, or why they could not be read.
    pub(super) settings: Option<Result<[Settings; 2], String>>,
}

impl Replay {
    pub(super) fn resume(&mut self, position: &Position) {
        self.topic.clone_from(&position.topic);
        self.has_sent_keys = position.shards.values().any(|it| it.has_seen_any());
    }

    /// Returns how many partitions the sink uses. `leaders`: whether each partition has one.
    pub(super) async fn check(
        &mut self,
        client: &Client,
        options: &KafkaOptions,
        leaders: &[bool],
    ) -> Result<usize, Failure> {
        let mut topic = match &self.topic {
            Some(topic) if topic.name == options.topic && !topic.is_lost => topic.clone(),
            _ => self.meet(client, options, leaders).await?,
        };
        (self.partitions, self.checks) = (leaders.len(), self.checks.wrapping_add(1));
        let written = topic.ends.iter().zip(leaders).enumerate();
        let written =
            Vec::from_iter(written.filter(|&(_, (&end, &has_leader))| end > 0 && has_leader));
        let mut is_lost = self.partitions < topic.ends.len();
        // If a partition does not tell its offsets, the writes get an error that says more.
        if let Some(&(partition, (&acknowledged, _))) =
            written.get(self.checks % written.len().max(1))
            && let Ok((start, end)) = client.offsets(&topic.name, partition).await
        {
            is_lost |= end < acknowledged;
            if start > topic.starts.get(partition).copied().unwrap_or(0) {
                topic
                    .flaws
                    .insert("Kafka has deleted the oldest records of a partition".to_owned());
            }
        }
        if is_lost {
            return Err(lost(self.topic.insert(topic)));
        }
        let has_records = topic.ends.iter().any(|&it| it > 0);
        if topic.ends.len() < self.partitions && (options.uses_added_partitions || !has_records) {
            topic.ends.resize(self.partitions, 0);
            topic
                .flaws
                .extend(has_records.then(|| "keys have moved to other partitions".to_owned()));
        }
        if std::mem::replace(&mut topic.has_schemas, options.has_schemas) != options.has_schemas {
            let flaw = || "only some of its records have schemas, so their keys differ".to_owned();
            topic.flaws.extend(has_records.then(flaw));
        }
        Ok(self.topic.insert(topic).ends.len())
    }

    async fn meet(
        &self,
        client: &Client,
        options: &KafkaOptions,
        leaders: &[bool],
    ) -> Result<Topic, Failure> {
        let mut topic = Topic { name: options.topic.clone(), ..Topic::default() };
        let mut has_records = false;
        for (partition, has_leader) in leaders.iter().enumerate() {
            if !has_leader {
                return Err(Failure::transient(no_leader(&topic.name, partition)));
            }
            let (start, end) = client.offsets(&topic.name, partition).await?;
            topic.ends.push(end);
            has_records |= start < end;
        }
        // Releases before 0.6 store no topic, and send no schemas.
        if self.has_sent_keys && self.topic.is_none() && has_records {
            return Ok(topic);
        }
        topic.has_schemas = options.has_schemas;
        if let Some(earlier) = self.topic.as_ref().filter(|it| it.name == topic.name && has_records)
        {
            // The records that are left decide where their keys belong.
            topic.ends.truncate(earlier.ends.len());
            topic = Topic { ends: topic.ends, is_lost: false, ..earlier.clone() };
        }
        topic.starts.clone_from(&topic.ends);
        if self.has_sent_keys {
            let flaw = "it lacks the keys that the sink delivered before it used this topic";
            topic.flaws.insert(flaw.to_owned());
        } else if has_records {
            let flaw = "it has records from before the snapshot, whose keys may be deleted";
            topic.flaws.insert(flaw.to_owned());
        }
        Ok(topic)
    }

    /// Takes note of acknowledged records, by partition and offset.
    pub(super) fn advance(
        &mut self,
        records: &[(i32, i64)],
        has_elements: bool,
    ) -> Result<(), Failure> {
        let Some(topic) = &mut self.topic else { return Ok(()) };
        topic.has_elements |= has_elements;
        // For a request that it has had already, a broker tells no offset, and the library counts on from -1.
        let unknown: HashSet<_> = records.iter().filter(|it| it.1 < 0).map(|it| it.0).collect();
        let records = records.iter().filter(|(partition, _)| !unknown.contains(partition));
        let records =
            records.map(|&(partition, offset)| (partition.unsigned_abs() as usize, offset));
        if records.clone().any(|(partition, offset)| offset < topic.ends[partition]) {
            return Err(lost(topic));
        }
        for (partition, offset) in records {
            topic.ends[partition] = topic.ends[partition].max(offset + 1);
        }
        Ok(())
    }

    pub(super) fn warnings(&self, options: &KafkaOptions) -> Vec<String> {
        let topic = self.topic.as_ref().filter(|it| it.name == options.topic && !it.is_lost);
        let Some(Topic { name, ends, flaws, has_elements, .. }) = topic else { return vec![] };
        let unknown = <[Settings; 2]>::default();
        let [changes, notices] = self.settings.iter().flatten().next().unwrap_or(&unknown);
        let has_policy = |topic: &Settings, policy| {
            topic.get("cleanup.policy").is_some_and(|it| it.contains(policy))
        };
        let limit = ["retention.ms", "retention.bytes"]
            .into_iter()
            .find(|&it| changes.get(it).is_some_and(|value| value != "-1"));
        let inexact = |cause: &str| format!("a replay of the topic {name} may be inexact: {cause}");
        let mut all = Vec::from_iter(flaws.iter().map(|it| inexact(&format!("{it}; {REMEDY}"))));
        let unread = match &self.settings {
            Some(Ok(_)) if changes.is_empty() => Some("allow this user DescribeConfigs"),
            Some(Err(error)) => Some(&error[..]),
            Some(Ok(_)) | None => None,
        };
        all.extend(unread.map(|cause| {
            inexact(&format!(
                "the sink cannot read whether Kafka deletes or compacts its records; {cause}"
            ))
        }));
        if let Some(limit) = limit.filter(|_| has_policy(changes, "delete")) {
            all.push(inexact(&format!(
                "{limit} deletes the records of keys that have not changed; set \
                 cleanup.policy=compact, or {limit}=-1"
            )));
        }
        if *has_elements && has_policy(changes, "compact") {
            all.push(inexact(
                "compaction keeps only one element of each large set or map; read the keys whose \
                 `after` has `omitted`, or use a topic with cleanup.policy=delete and retention.ms=-1",
            ));
        }
        if has_policy(notices, "compact") {
            let name = &options.notice_topic;
            all.push(format!(
                "compaction drops notices from the topic {name}; set cleanup.policy=delete"
            ));
        }
        if ends.len() < self.partitions {
            all.push(format!(
                "the topic {name} has {} partitions, but the sink uses only the first {}, so that no key \
                 moves; see --use-added-partitions",
                self.partitions,
                ends.len()
            ));
        }
        all
    }
}

fn lost(topic: &mut Topic) -> Failure {
    topic.is_lost = true;
    Failure::Lost(format!(
        "the topic {} was created again, has lost records, or is in another cluster",
        topic.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_that_follow_an_unknown_one_are_no_loss() {
        let topic = Topic { ends: vec![9, 9], ..Topic::default() };
        let mut replay = Replay { topic: Some(topic), ..Replay::default() };
        replay.advance(&[(0, -1), (0, 0), (0, 1), (1, 9)], false).unwrap();
        assert_eq!(replay.topic.as_ref().unwrap().ends, [9, 10]);
        assert!(matches!(replay.advance(&[(0, 8)], false), Err(Failure::Lost(_))));
    }
}
