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
const DELETED: &str = "Kafka has deleted the oldest records of a partition";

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
                topic.flaws.insert(DELETED.to_owned());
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
        let had_schemas = std::mem::replace(&mut topic.has_schemas, options.has_schemas);
        if had_schemas != options.has_schemas && has_records {
            let flaw = "only some of its records have schemas, so their keys differ";
            accept_flaw(&mut topic, flaw, options)?;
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
        if self.has_sent_keys {
            let cause =
                format!("the topic {} lacks the keys that the sink has delivered", topic.name);
            return Err(if options.accepts_gaps {
                Failure::Lost(cause)
            } else {
                Failure::Gap(cause)
            });
        }
        topic.has_schemas = options.has_schemas;
        if let Some(earlier) = self.topic.as_ref().filter(|it| it.name == topic.name && has_records)
        {
            // The records that are left decide where their keys belong.
            topic.ends.truncate(earlier.ends.len());
            topic = Topic { ends: topic.ends, is_lost: false, ..earlier.clone() };
        }
        topic.starts.clone_from(&topic.ends);
        if has_records {
            let flaw = "it has records from before the snapshot, whose keys may be deleted";
            accept_flaw(&mut topic, flaw, options)?;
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

    /// Fails if Kafka discards records, unless the operator allows that. `adds_elements`: the next batch has an element
    /// of a large value.
    pub(super) fn check_retention(
        &self,
        options: &KafkaOptions,
        adds_elements: bool,
    ) -> Result<(), Failure> {
        let Some(topic) = self.topic.as_ref().filter(|_| !options.allows_partial_topics) else {
            return Ok(());
        };
        let mut causes = self.discarding_settings(options, topic.has_elements || adds_elements);
        if topic.flaws.contains(DELETED) {
            causes.push(inexact(&topic.name, &format!("{DELETED}; {REMEDY}")));
        }
        if causes.is_empty() {
            return Ok(());
        }
        let causes = causes.join("; ");
        Err(Failure::Unfit(format!("{causes}; if no consumer needs a replay, add --partial-topic")))
    }

    /// Describes the settings with which Kafka discards records that a replay needs.
    fn discarding_settings(&self, options: &KafkaOptions, has_elements: bool) -> Vec<String> {
        let Some(Ok([changes, notices])) = &self.settings else { return Vec::new() };
        let has_policy = |topic: &Settings, policy| {
            topic.get("cleanup.policy").is_some_and(|it| it.contains(policy))
        };
        let limit = ["retention.ms", "retention.bytes"]
            .into_iter()
            .find(|&it| changes.get(it).is_some_and(|value| value != "-1"));
        let mut all = Vec::new();
        if let Some(limit) = limit.filter(|_| has_policy(changes, "delete")) {
            let cause = format!(
                "{limit} deletes the records of keys that have not changed; set \
                 cleanup.policy=compact, or {limit}=-1"
            );
            all.push(inexact(&options.topic, &cause));
        }
        if has_elements && has_policy(changes, "compact") {
            let cause = "compaction keeps only one element of each large set or map; use a topic \
                         with cleanup.policy=delete and retention.ms=-1";
            all.push(inexact(&options.topic, cause));
        }
        if has_policy(notices, "compact") {
            let name = &options.notice_topic;
            all.push(format!(
                "compaction drops notices from the topic {name}; set cleanup.policy=delete"
            ));
        }
        all
    }

    pub(super) fn warnings(&self, options: &KafkaOptions) -> Vec<String> {
        let topic = self.topic.as_ref().filter(|it| it.name == options.topic && !it.is_lost);
        let Some(Topic { name, ends, flaws, has_elements, .. }) = topic else { return vec![] };
        let mut all =
            Vec::from_iter(flaws.iter().map(|flaw| inexact(name, &format!("{flaw}; {REMEDY}"))));
        let unread = match &self.settings {
            Some(Ok([changes, _])) if changes.is_empty() => Some("allow this user DescribeConfigs"),
            Some(Err(error)) => Some(&error[..]),
            Some(Ok(_)) | None => None,
        };
        all.extend(unread.map(|cause| {
            let text = "the sink cannot read whether Kafka deletes or compacts its records";
            inexact(name, &format!("{text}; {cause}"))
        }));
        all.extend(self.discarding_settings(options, *has_elements));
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

fn accept_flaw(topic: &mut Topic, flaw: &str, options: &KafkaOptions) -> Result<(), Failure> {
    if !options.accepts_gaps {
        return Err(Failure::Gap(format!("the topic {} is no exact copy: {flaw}", topic.name)));
    }
    topic.flaws.insert(flaw.to_owned());
    Ok(())
}

fn inexact(topic: &str, cause: &str) -> String {
    format!("a replay of the topic {topic} may be inexact: {cause}")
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

    fn options(allows_partial_topics: bool) -> KafkaOptions {
        KafkaOptions {
            brokers: Vec::new(),
            topic: "t".to_owned(),
            notice_topic: "n".to_owned(),
            dead_letter_topic: None,
            has_schemas: false,
            uses_added_partitions: false,
            allows_partial_topics,
            accepts_gaps: true,
            gzip: false,
            tls: None,
            sasl: None,
        }
    }

    #[test]
    fn a_topic_that_discards_records_is_unfit_unless_it_may_be_partial() {
        for (policy, retention, adds_elements, has_deleted, is_fit) in [
            ("delete", "604800000", false, false, false),
            ("delete", "-1", true, false, true),
            ("delete", "-1", false, true, false),
            ("compact", "604800000", false, false, true),
            ("compact", "-1", true, false, false),
        ] {
            let changes = [("cleanup.policy", policy), ("retention.ms", retention)];
            let changes = changes.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let flaws = has_deleted.then(|| DELETED.to_owned()).into_iter().collect();
            let replay = Replay {
                topic: Some(Topic { name: "t".to_owned(), flaws, ..Topic::default() }),
                settings: Some(Ok([changes.into(), Settings::default()])),
                ..Replay::default()
            };
            let checked = replay.check_retention(&options(false), adds_elements);
            assert_eq!(checked.is_ok(), is_fit, "{policy} {retention}: {checked:?}");
            replay.check_retention(&options(true), adds_elements).unwrap();
        }
    }

    #[test]
    fn offsets_that_follow_an_unknown_one_are_no_loss() {
        let topic = Topic { ends: vec![9, 9], ..Topic::default() };
        let mut replay = Replay { topic: Some(topic), ..Replay::default() };
        replay.advance(&[(0, -1), (0, 0), (0, 1), (1, 9)], false).unwrap();
        assert_eq!(replay.topic.as_ref().unwrap().ends, [9, 10]);
        assert!(matches!(replay.advance(&[(0, 8)], false), Err(Failure::Lost(_))));
    }
}
