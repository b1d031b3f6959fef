//! The record of a run, by which two runs are compared.

use std::{fmt, time::Duration};

use xxhash_rust::xxh3::Xxh3Default;

use crate::{clock::nanos, threads::ThreadId};

/// Every trapped system call with its time and thread, and the length of all that is sent or written.
#[derive(Clone, Default)]
pub struct Trace {
    hash: Xxh3Default,
    count: u64,
    events: Option<Vec<Event>>,
}

#[derive(Clone)]
pub(crate) struct Event {
    pub(crate) time: Duration,
    pub(crate) thread: ThreadId,
    pub(crate) call: &'static str,
    pub(crate) bytes: u64,
    /// The first of those bytes, if events are kept. They explain a difference, and are not compared.
    pub(crate) excerpt: Vec<u8>,
}

impl Trace {
    pub(crate) fn keep_events(&mut self) {
        self.events.get_or_insert_default();
    }

    /// `None` unless they are [kept](crate::World::keep_events).
    pub fn events(&self) -> Option<&[impl fmt::Display]> {
        self.events.as_deref()
    }

    pub(crate) fn record(&mut self, event: Event) {
        let words = [nanos(event.time), event.thread.0.into(), event.bytes];
        self.hash.update(words.map(u64::to_le_bytes).as_flattened());
        self.hash.update(event.call.as_bytes());
        self.count += 1;
        if let Some(events) = &mut self.events {
            events.push(event);
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash.digest()
    }

    /// Says how two runs differ, if they do. It names their first differing event if both have
    /// [kept their events](crate::World::keep_events).
    pub fn difference(&self, other: &Self) -> Option<String> {
        if self.hash() == other.hash() {
            return None;
        }
        let (Some(own), Some(others)) = (&self.events, &other.events) else {
            return Some(format!("the first run has {self}, and the second {other}"));
        };
        let key = |it: &Event| (it.time, it.thread, it.call, it.bytes);
        let index = own.iter().zip(others).take_while(|(own, it)| key(own) == key(it)).count();
        let [first, second] =
            [own, others].map(|it| it.get(index).map_or("its end".into(), Event::to_string));
        Some(format!(
            "after {index} equal events, the first run has {first}, and the second {second}"
        ))
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} events with the hash {:016x}", self.count, self.hash())
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { time, thread, call, bytes, excerpt } = self;
        write!(f, "{call} by thread {} at {time:?}", thread.0)?;
        if *bytes > 0 {
            write!(f, " with {bytes} bytes: {}", excerpt.escape_ascii())
        } else {
            Ok(())
        }
    }
}
