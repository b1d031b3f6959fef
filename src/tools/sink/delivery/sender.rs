//! Gets events to the receiver: retries, splits a batch until it has found a refused event, and deals with that.

use std::{collections::VecDeque, slice, time::Duration};

use tokio::time::{Instant, sleep};
use tombolo_backoff::Backoff;
use tombolo_text::Warning;

use super::{
    held::{Held, has_same_after, without_before},
    shorten::shorten,
    size::BatchSize,
};
use crate::{
    BACKOFF, Error, Options, Receiver, Result,
    event::{Event, Kind},
    monitor::Monitor,
    position::{Position, Topic},
    receiver::{Batch, Failure, Overload},
    refusal::{self, RefusalOptions},
};

/// After this many failures in a row that may be due to the batch, it is halved.
const SUSPICIONS_MAX: u32 = 3;
/// A faster failure tells nothing about the receiver's time limit.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

pub(crate) struct Sender<'a> {
    receiver: &'a mut Receiver,
    monitor: &'a Monitor,
    options: &'a RefusalOptions,
    size: BatchSize,
    /// `None` with `--no-before`.
    held: Option<Held>,
    backoff: Backoff,
    /// These two count since the receiver has last accepted a batch.
    suspicions: u32,
    skipped: u64,
}

/// The result of an attempt after which the sink can continue.
enum Outcome {
    Accepted,
    Retry,
    TooLarge,
    Refused(String),
}

/// What has become of a single event.
enum Fate {
    Whole,
    Shortened(Event),
    Refused(String),
}

impl<'a> Sender<'a> {
    pub(crate) fn new(
        receiver: &'a mut Receiver,
        monitor: &'a Monitor,
        options: &'a Options,
        position: &Position,
    ) -> Self {
        receiver.resume(position, monitor);
        let skipped = position.skipped;
        let size = BatchSize::new(if receiver.takes_batches() { options.batch_size } else { 1 });
        monitor.update(|it| it.batch_size = size.events() as u64);
        let (held, options) = (options.with_before.then(Held::default), &options.refusals);
        Self { receiver, monitor, options, size, held, backoff: BACKOFF, suspicions: 0, skipped }
    }

    /// How many refused events in a row were skipped.
    pub(super) const fn skipped(&self) -> u64 {
        self.skipped
    }

    pub(super) fn topic(&self) -> Option<Topic> {
        self.receiver.topic()
    }

    pub(super) fn note_flaw(&mut self, flaw: &str) {
        self.receiver.note_flaw(flaw, self.monitor);
    }

    /// Makes one attempt to check the receiver, if that is due. Returns whether the receiver is ready.
    pub(super) async fn check(&mut self) -> Result<bool> {
        Ok(matches!(self.attempt(&mut Batch::new(&[], None)).await?, Outcome::Accepted))
    }

    /// The current maximum number of events in a batch.
    pub(super) const fn batch_size(&self) -> usize {
        self.size.events()
    }

    /// Returns when each event is acknowledged, or set aside as the operator has asked.
    pub(super) async fn send(&mut self, events: Vec<Event>) -> Result<()> {
        let mut queue = VecDeque::with_capacity(events.len());
        for mut event in events {
            let is_wanted = self.receiver.wants(&event);
            if let Some(held) = &mut self.held {
                held.correct(&mut event);
            }
            if is_wanted {
                queue.push_back(event);
            }
        }
        // Shrinks during the search for a refused event.
        let mut count_max = usize::MAX;
        while !queue.is_empty() {
            let events = &*queue.make_contiguous();
            let events = &events[..self.size.fitting(events).min(count_max)];
            let named = events.iter().position(|it| self.options.skipped_ids.contains(&it.id));
            let events = &events[..named.unwrap_or(events.len())];
            if events.len() <= 1 {
                self.send_first(&mut queue).await?;
                count_max = count_max.saturating_mul(2);
                continue;
            }
            let mut batch = Batch::new(events, None);
            match self.attempt(&mut batch).await? {
                Outcome::Accepted => count_max = count_max.saturating_add(events.len() / 2),
                Outcome::Retry => {}
                Outcome::TooLarge => self.size.too_large(events.iter().map(Event::bytes).sum()),
                Outcome::Refused(_) => count_max = events.len() / 2,
            }
            let mut acknowledged = batch.acknowledged.into_iter();
            queue.retain(|_| acknowledged.next() != Some(true));
        }
        Ok(())
    }

    /// Takes one event from the queue, and sends, skips or sets it aside.
    async fn send_first(&mut self, queue: &mut VecDeque<Event>) -> Result<()> {
        let Some(event) = queue.pop_front() else { return Ok(()) };
        let (event, member) = if self.options.skipped_ids.contains(&event.id) {
            self.monitor.update(|it| it.report.skipped += 1);
            self.record(Warning::Accepted, &event, "is skipped", "--skip-event names it").await;
            (event, "before")
        } else {
            match self.send_one(&event, None).await? {
                Fate::Shortened(form) if !has_same_after(&form, &event) => (form, "after"),
                Fate::Whole | Fate::Shortened(_) => return Ok(()),
                Fate::Refused(reason) => {
                    self.set_aside(&event, reason).await?;
                    (event, "before")
                }
            }
        };
        if event.kind != Kind::Notice {
            self.note_flaw(Topic::MISSED_CHANGES);
        }
        if let Some(held) = &mut self.held {
            held.note(&event, member, queue);
        }
        Ok(())
    }

    /// Sends an event, without its `before` if necessary. Only a dead letter loses other values without an option.
    async fn send_one(&mut self, event: &Event, refusal: Option<&str>) -> Result<Fate> {
        let schema = if self.receiver.takes_schemas() { " and its schema" } else { "" };
        let too_large = || format!("it is too large, with {} bytes{schema}", event.bytes());
        let mut shorter: Option<(Event, String)> = None;
        // Each form is smaller than the previous one, so this ends.
        loop {
            let form = shorter.as_ref().map_or(event, |(form, _)| form);
            let outcome = self.attempt(&mut Batch::new(slice::from_ref(form), refusal)).await?;
            let (next, reason) = match outcome {
                Outcome::Accepted => break,
                Outcome::Retry => continue,
                // After a restart, the change that replaces a refused value has that in `before`.
                Outcome::Refused(reason) => (without_before(form), reason),
                Outcome::TooLarge if self.options.shortens_values || refusal.is_some() => {
                    (shorten(event, form.bytes()), too_large())
                }
                Outcome::TooLarge => (without_before(form), too_large()),
            };
            match next.filter(|_| !self.options.keeps_values) {
                Some(next) => shorter = Some((next, reason)),
                None => return Ok(Fate::Refused(reason)),
            }
        }
        let Some((form, reason)) = shorter else { return Ok(Fate::Whole) };
        self.monitor.update(|it| it.report.shortened += 1);
        let kind = if has_same_after(&form, event) { Warning::Advice } else { Warning::Accepted };
        self.record(kind, event, "is sent without some values", &reason).await;
        Ok(Fate::Shortened(form))
    }

    async fn set_aside(&mut self, event: &Event, reason: String) -> Result<()> {
        let name = self.name_of(event);
        let stop = |reason| Error::Event { id: event.id.clone(), event: name.clone(), reason };
        if let Some(path) = &self.options.dead_letter_file {
            let appended = refusal::append(path, event, &reason).await;
            appended.map_err(|error| stop(format!("{reason}; --dead-letter-file: {error}")))?;
        } else if self.receiver.takes_dead_letters() {
            if let Fate::Refused(second) = self.send_one(event, Some(&reason)).await? {
                return Err(stop(format!("{reason}; --dead-letter-topic: {second}")));
            }
        } else if self.skipped < self.options.skipped_max {
            self.skipped += 1;
            self.monitor.update(|it| it.report.skipped += 1);
            self.record(Warning::Accepted, event, "is skipped", &reason).await;
            return Ok(());
        } else if self.options.skipped_max > 0 {
            return Err(stop(format!(
                "{reason}; --skip-refused allows only {} in a row",
                self.options.skipped_max
            )));
        } else {
            return Err(stop(reason));
        }
        self.monitor.update(|it| it.report.dead_letters += 1);
        self.record(Warning::Accepted, event, "is a dead letter", &reason).await;
        Ok(())
    }

    /// For the log and for errors, but not for the stored report.
    fn name_of(&self, event: &Event) -> String {
        if !self.options.logs_keys {
            return format!("event {}", event.id);
        }
        let key = String::from_utf8_lossy(&event.key);
        format!("event {} of {}", event.id, tombolo_text::printable(&key))
    }

    async fn record(&self, kind: Warning, event: &Event, fate: &str, reason: &str) {
        let id = &event.id;
        self.monitor.update(|it| {
            it.report.last_refusal = Some(format!("event {id} {fate}: {reason}"));
            it.report.error = None;
        });
        let name = self.name_of(event);
        self.monitor.log_surely(kind.of(format!("{name} {fate}: {reason}"))).await;
    }

    /// Sends a batch once, and pauses if it is to be sent again.
    async fn attempt(&mut self, batch: &mut Batch<'_>) -> Result<Outcome> {
        let (started, count) = (Instant::now(), batch.events.len());
        let result = self.receiver.send(batch, self.monitor).await;
        if batch.refusal.is_none() {
            let delivered = batch.acknowledged.iter().filter(|it| **it).count();
            self.monitor.update(|it| it.report.delivered += delivered as u64);
            if delivered > 0 {
                self.skipped = 0;
            }
        }
        let outcome = match result {
            Ok(()) => {
                self.size.accepted(count, started.elapsed());
                (self.backoff, self.suspicions) = (BACKOFF, 0);
                self.monitor.succeeded();
                Outcome::Accepted
            }
            Err(Failure::TooLarge) => Outcome::TooLarge,
            Err(Failure::Refused(reason)) => Outcome::Refused(reason),
            Err(Failure::Permanent(cause) | Failure::Unfit(cause)) => {
                return Err(Error::Refused(format!("{}: {cause}", self.receiver)));
            }
            Err(Failure::Lost(cause)) => return Err(Error::StartOver(cause)),
            Err(Failure::Gap(cause)) => return Err(Error::Gap(cause)),
            Err(Failure::Transient { cause, retry_after, overload }) => {
                self.suspicions += u32::from(overload == Overload::Possible);
                let is_suspect = overload == Overload::Likely
                    || (overload == Overload::Possible && SUSPICIONS_MAX <= self.suspicions);
                let pause = self.backoff.next_pause() + retry_after.unwrap_or_default();
                let mut next = format!("next attempt in {pause:.1?}");
                match batch.events {
                    _ if !is_suspect => {}
                    [event] => next += &format!(", with {}", self.name_of(event)),
                    _ => {
                        let least =
                            PATIENCE_MIN.min(self.receiver.timeout().unwrap_or(PATIENCE_MIN));
                        self.size.too_slow(count, started.elapsed().max(least));
                        next += &format!(", with a batch of {}", self.size.events());
                    }
                }
                self.monitor.failed(cause, &next);
                sleep(pause).await;
                Outcome::Retry
            }
        };
        self.monitor.update(|it| it.batch_size = self.size.events() as u64);
        Ok(outcome)
    }
}
