//! Clients that read in any region, and carry a session token from one read to the next.

use std::{borrow::Cow, collections::BTreeMap};

use bytes::Bytes;
use tombolo_core::{Actor, ShardState, VersionVector, token::SessionToken};

use super::World;
use crate::{
    invariant::Invariant,
    mutant::Mutant,
    oracle::Finding,
    region::{Data, NAMESPACE},
    split::tree,
};

#[derive(Debug, Default)]
pub(super) struct Session {
    token: SessionToken,
    /// The writes that the client has seen of each record.
    seen: BTreeMap<Bytes, VersionVector>,
}

impl Session {
    /// What the shard must have applied, according to the token.
    fn required(&self, data: &Data, mutant: Option<Mutant>) -> VersionVector {
        let (shard, mut token) = (data.shard(), self.token.clone());
        for (namespace, id, _) in self.token.iter() {
            if (id < shard && mutant == Some(Mutant::TokensWithoutAncestors))
                || (shard < id && mutant == Some(Mutant::TokensWithoutDescendants))
            {
                token.replace(namespace, id, VersionVector::new());
            }
        }
        token.seen(tree(), NAMESPACE, shard).map(Cow::into_owned).unwrap_or_default()
    }
}

impl World {
    /// A client reads all keys of a region's shard. Returns false if it would have to wait.
    pub(super) fn read(&mut self, at: usize, session: u8) -> Result<bool, Finding> {
        let Some(region) = self.regions.get(at).filter(|it| it.is_active() && !it.is_rewound)
        else {
            return Ok(false);
        };
        let (data, frontier) = (&region.data, region.data.frontier());
        let session = self.clients.entry(session).or_default();
        let required = session.required(data, self.mutant);
        if surviving(data, &required) != required {
            // The client is told so, and continues with a token without these writes.
            self.counts.sessions_with_lost_writes += 1;
            session.token.limit(tree(), NAMESPACE, data.shard(), &surviving(data, &required));
            let own = session.seen.iter_mut().filter(|(key, _)| data.owns_record(self.rule, key));
            own.for_each(|(_, seen)| *seen = surviving(data, seen));
        }
        if !frontier.covers_all(&session.required(data, self.mutant)) {
            self.counts.waiting_reads += 1;
            return Ok(false);
        }
        let mut own = session.seen.iter().filter(|(key, _)| data.owns_record(self.rule, key));
        if let Some((key, seen)) = own.find(|(_, seen)| !frontier.covers_all(seen)) {
            let text = format!("region {} reads {key:?} at {frontier}, after {seen}", region.id);
            return Err((Invariant::SessionSound, text));
        }
        self.counts.reads += 1;
        for (key, record) in data.memory.visible_records(NAMESPACE) {
            session.token.observe(NAMESPACE, data.shard(), record.context());
            session.seen.entry(key).or_default().join(record.context());
        }
        Ok(true)
    }

    /// Checks that no session waits in converged regions.
    pub(super) fn check_sessions(&mut self) -> Result<(), Finding> {
        for session in self.clients.keys().copied().collect::<Vec<_>>() {
            for at in 0..self.regions.len() {
                if self.participates(&self.regions[at]) && !self.read(at, session)? {
                    let (id, token) = (self.regions[at].id, &self.clients[&session].token);
                    return Err((
                        Invariant::SessionSound,
                        format!("{token:?} waits in region {id}"),
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The part of `writes` that a shard has, or may still receive.
fn surviving(data: &Data, writes: &VersionVector) -> VersionVector {
    let (frontier, closed) = (data.frontier(), data.closed(NAMESPACE));
    let limited = |(actor, seq): (Actor, u64)| {
        let is_closed = closed.iter().any(|it| it.is_or_follows(actor));
        (actor, if is_closed { seq.min(frontier.get(actor)) } else { seq })
    };
    writes.iter().map(limited).collect()
}
