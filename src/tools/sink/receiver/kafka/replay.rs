//! Checks whether a consumer that replays the topic of changes ends with the namespace's contents.
//!
//! A partition that ends before an acknowledged offset has lost records: its topic was created again, or a replica
//! without them has become the leader. Offsets show both, also on brokers whose topics have no ids.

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
    /// Each check reads the end of one more partition.
    checks: usize,
    /// Of the topics of changes and of notices.
    pub(super) settings: [Settings; 2],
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
            Some(topic) if topic.name == options.topic => topic.clone(),
            _ => self.meet(client, options, leaders).await?,
        };
        (self.partitions, self.checks) = (leaders.len(), self.checks.wrapping_add(1));
        let written = topic.ends.iter().zip(leaders).enumerate();
        let written =
            Vec::from_iter(written.filter(|&(_, (&end, &has_leader))| end > 0 && has_leader));
        if let Some(&(partition, (&end, _))) = written.get(self.checks % written.len().max(1))
            && client.offsets(&topic.name, partition).await?.1 < end
        {
            return Err(lost(&topic));
        }
        if self.partitions < topic.ends.len() {
            return Err(lost(&topic));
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
        let is_own = self.has_sent_keys && self.topic.is_none() && has_records;
        topic.has_schemas = options.has_schemas && !is_own;
        let flaw = match (self.has_sent_keys, has_records) {
            _ if is_own => None,
            (true, _) => {
                Some("it lacks the keys that the sink delivered before it used this topic")
            }
            (false, true) => {
                Some("it has records from before the snapshot, whose keys may be deleted")
            }
            (false, false) => None,
        };
        topic.flaws.extend(flaw.map(str::to_owned));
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
        let records = records.iter().filter(|(_, offset)| *offset >= 0);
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
        let Some(Topic { name, ends, flaws, has_elements, .. }) = &self.topic else {
            return vec![];
        };
        let [changes, notices] = &self.settings;
        let has_policy = |topic: &Settings, policy| {
            topic.get("cleanup.policy").is_some_and(|it| it.contains(policy))
        };
        let limit = ["retention.ms", "retention.bytes"]
            .into_iter()
            .find(|&it| changes.get(it).is_some_and(|value| value != "-1"));
        let inexact = |cause: &str| format!("a replay of the topic {name} may be inexact: {cause}");
        let mut all = Vec::from_iter(flaws.iter().map(|it| inexact(&format!("{it}; {REMEDY}"))));
        if changes.is_empty() {
            all.push(inexact(
                "the sink cannot read whether Kafka deletes or compacts its records; allow this user \
                 DescribeConfigs",
            ));
        }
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

fn lost(topic: &Topic) -> Failure {
    Failure::Lost(format!("the topic {} was created again, or has lost records", topic.name))
}
