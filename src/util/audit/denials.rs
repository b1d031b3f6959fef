//! Groups refused calls, because anyone can cause them, in any number.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use crate::line::Event;

/// Equal refusals within this time share a line.
const INTERVAL: Duration = Duration::from_secs(10);
/// Groups per interval. All further refusals share a group, so that an attacker with many addresses
/// cannot displace the rest of the log.
const GROUPS_MAX: usize = 64;

/// Refusals that are not in the log yet.
#[derive(Default)]
pub(crate) struct Denials {
    groups: BTreeMap<Key, Group>,
}

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    caller: String,
    address: String,
    reason: String,
    /// Empty for unknown callers, which could otherwise use up the groups from one address.
    method: String,
}

struct Group {
    first: SystemTime,
    since: Instant,
    event: Event,
    count: u64,
}

impl Denials {
    pub(crate) fn add(&mut self, time: SystemTime, mut event: Event) {
        // The port changes with each connection.
        if let Some((host, _)) = event.address.rsplit_once(':') {
            event.address.truncate(host.len());
        }
        let Event { caller, address, reason, method, .. } = event.clone();
        let method = if caller.is_empty() { String::new() } else { method.into_owned() };
        let mut key = Key { caller, address, reason: reason.into_owned(), method };
        if GROUPS_MAX <= self.groups.len() && !self.groups.contains_key(&key) {
            key = Key::default();
            let Event { outcome, reason, .. } = event;
            event = Event { outcome, reason, ..Event::default() };
        }
        let new = || Group { first: time, since: Instant::now(), event, count: 0 };
        self.groups.entry(key).or_insert_with(new).count += 1;
    }

    /// Removes and returns the groups whose interval has passed, or all of them.
    pub(crate) fn take(&mut self, all: bool) -> Vec<(SystemTime, Event)> {
        let is_due = |group: &Group| all || INTERVAL <= group.since.elapsed();
        let due = self.groups.extract_if(.., |_, group| is_due(group));
        let line = |(_, group): (Key, Group)| {
            let count = (1 < group.count).then_some(group.count);
            (group.first, Event { count, ..group.event })
        };
        due.map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial(caller: &str, address: &str) -> Event {
        let (caller, address) = (caller.to_owned(), address.to_owned());
        Event { caller, address, reason: "NO_GRANT".into(), ..Event::default() }
    }

    #[test]
    fn refusals_of_a_caller_and_address_share_a_line() {
        let (mut denials, now) = (Denials::default(), SystemTime::now());
        for event in [
            denial("a", "[::1]:5"),
            denial("a", "[::1]:6"),
            denial("b", "[::1]:7"),
            denial("a", "1.1.1.1:5"),
        ] {
            denials.add(now, event);
        }

        assert!(denials.take(false).is_empty(), "the interval has not passed");
        let lines = denials.take(true);
        let lines: Vec<_> =
            lines.iter().map(|(_, it)| (&*it.caller, &*it.address, it.count)).collect();
        assert_eq!(lines, [("a", "1.1.1.1", None), ("a", "[::1]", Some(2)), ("b", "[::1]", None)]);
        assert!(denials.take(true).is_empty());
    }

    #[test]
    fn each_method_that_a_user_tried_has_a_line() {
        let mut denials = Denials::default();
        for (caller, method) in [("", "Get"), ("", "Put"), ("a", "Get"), ("a", "CreateToken")] {
            let event = Event { method: method.into(), ..denial(caller, "1.1.1.1:5") };
            denials.add(SystemTime::now(), event);
        }
        let lines = denials.take(true);
        let lines: Vec<_> = lines.iter().map(|(_, it)| (&*it.caller, &*it.method)).collect();
        assert_eq!(lines, [("", "Get"), ("a", "CreateToken"), ("a", "Get")]);
    }

    #[test]
    fn many_addresses_cause_few_lines() {
        let mut denials = Denials::default();
        for number in 0..10_000 {
            denials.add(SystemTime::now(), denial("", &format!("10.0.{}:1", number)));
        }
        let lines = denials.take(true);
        assert_eq!(lines.len(), GROUPS_MAX + 1);
        let count = |(_, event): &(SystemTime, Event)| event.count.unwrap_or(1);
        assert_eq!(lines.iter().map(count).sum::<u64>(), 10_000);
    }
}
