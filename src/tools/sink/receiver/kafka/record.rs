//! The records of events, and their partitions.

use std::borrow::Cow;

use super::{KafkaOptions, schema};
use crate::event::{Event, Kind};

pub(super) struct Record<'a> {
    /// The event's index in its batch.
    pub(super) index: usize,
    pub(super) event: &'a Event,
    pub(super) topic: &'a str,
    pub(super) key: Cow<'a, [u8]>,
    /// `None` for a tombstone.
    pub(super) value: Option<Cow<'a, [u8]>>,
    refusal: Option<&'a str>,
}

impl<'a> Record<'a> {
    /// With `refusal`, the events are dead letters.
    pub(super) fn all(
        events: &'a [Event],
        refusal: Option<&'a str>,
        options: &'a KafkaOptions,
    ) -> Vec<Self> {
        let mut records = Vec::with_capacity(events.len());
        for (index, event) in events.iter().enumerate() {
            let topic = match &options.dead_letter_topic {
                Some(topic) if refusal.is_some() => topic,
                _ if event.kind == Kind::Notice => &options.notice_topic,
                _ => &options.topic,
            };
            let (key, value): (Cow<'_, _>, _) = match options.has_schemas {
                true => (schema::key(event).into(), schema::value(event).into()),
                false => (event.key[..].into(), event.json[..].into()),
            };
            let record = |value| Self { index, event, topic, key: key.clone(), value, refusal };
            records.push(record(Some(value)));
            records
                .extend((event.kind == Kind::Deletion && refusal.is_none()).then(|| record(None)));
        }
        records
    }

    pub(super) fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        [("id", &self.event.id[..])].into_iter().chain(self.refusal.map(|it| ("reason", it)))
    }

    /// As Kafka's Java producer chooses it.
    pub(super) fn partition(&self, count: usize) -> i32 {
        let hash = murmur2::murmur2(&self.key, murmur2::KAFKA_SEED).cast_signed() & i32::MAX;
        hash % count.try_into().unwrap_or(i32::MAX).max(1)
    }
}
