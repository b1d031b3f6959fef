//! Reaches a host of each of several shards. Only for calls that may be repeated.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};
use tombolo_core::{NodeId, ShardId};
use tombolo_shard::catalog::Node;
use tonic::Status;

use super::{Route, Search, is_for_another_host, unanswered};
use crate::{backoff::pause_for_hosts, reason::Reason, routing::Routing};

/// How long new rounds begin for a shard whose hosts all fail. It covers a roster that lags, and leaves a
/// list the time to show the other shards. An election, or the start of a child, is awaited until the deadline.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// What one node says for each of its shards.
type Outcomes<T> = Vec<(ShardId, Result<T, Status>)>;

/// The outcome of each shard that was asked.
#[derive(Debug)]
#[must_use]
pub struct Answers<T> {
    pub answered: BTreeMap<ShardId, T>,
    /// With `NO_LEADER` if no host has answered, and otherwise with the shard's refusal.
    pub failed: BTreeMap<ShardId, Status>,
}

impl<T> Answers<T> {
    /// Fails with the first refusal, or else names all shards without an answer.
    pub fn all(self) -> Result<BTreeMap<ShardId, T>, Status> {
        let (answered, missing) = self.available()?;
        if missing.is_empty() { Ok(answered) } else { Err(unanswered(&missing)) }
    }

    /// The answers, and the shards without one. Fails with the first refusal.
    pub fn available(self) -> Result<(BTreeMap<ShardId, T>, Vec<ShardId>), Status> {
        let missing = |(id, status)| match Reason::of(&status) {
            Some(Reason::NoLeader) => Ok(id),
            Some(_) | None => Err(status),
        };
        Ok((self.answered, self.failed.into_iter().map(missing).collect::<Result<_, _>>()?))
    }
}

impl<T> From<Outcomes<T>> for Answers<T> {
    fn from(outcomes: Outcomes<T>) -> Self {
        let (mut answered, mut failed) = (BTreeMap::new(), BTreeMap::new());
        for (id, outcome) in outcomes {
            match outcome {
                Ok(answer) => answered.extend([(id, answer)]),
                Err(status) => failed.extend([(id, status)]),
            }
        }
        Self { answered, failed }
    }
}

impl Routing {
    /// Runs `call` for each node that is the best host of some of the shards, which may be this one. If
    /// that fails for a shard in a way that another host may not, it is repeated there.
    pub async fn call_hosts<T, F>(
        &self,
        shards: Vec<ShardId>,
        route: Route,
        deadline: Instant,
        call: impl Fn(Node, Vec<ShardId>) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<Outcomes<T>, Status>>,
    {
        let last_round =
            if route == Route::Leader { deadline } else { Instant::now() + SEARCH_TIME };
        let mut searches: BTreeMap<ShardId, Search> = BTreeMap::new();
        let (mut due, mut ended, mut running) = (shards, Vec::new(), FuturesUnordered::new());
        loop {
            let mut by_node: BTreeMap<Option<NodeId>, Vec<ShardId>> = BTreeMap::new();
            for id in std::mem::take(&mut due) {
                let (now, is_first) = (Instant::now(), !searches.contains_key(&id));
                let node = searches.entry(id).or_default().next(self.hosts(id, route));
                let gives_up = node.is_none() && last_round <= now && !self.is_unlisted_child(id);
                if self.topology().splits.is_retired(id) {
                    ended.push((id, Err(self.split_status(id))));
                } else if !is_first && (deadline <= now || gives_up) {
                    ended.push((id, Err(unanswered(&[id]))));
                } else {
                    by_node.entry(node).or_default().push(id);
                }
            }
            for (node, ids) in by_node {
                let waited = ids.iter().map(|id| searches[id].waited()).min().unwrap_or_default();
                running.push(self.call_host(node, ids, waited, deadline, &call));
            }
            let Some(outcomes) = running.next().await else { return ended.into() };
            for (id, outcome) in outcomes {
                match outcome.map_err(|status| self.noting_split(id, status)) {
                    Err(status) if is_for_another_host(&status) => {
                        searches.entry(id).or_default().follow(&status);
                        due.push(id);
                    }
                    outcome => ended.push((id, outcome)),
                }
            }
        }
    }

    /// One attempt, with an outcome for every shard. Without a node, it only pauses.
    async fn call_host<T, F>(
        &self,
        node: Option<NodeId>,
        shards: Vec<ShardId>,
        waited: Duration,
        deadline: Instant,
        call: &impl Fn(Node, Vec<ShardId>) -> F,
    ) -> Outcomes<T>
    where
        F: Future<Output = Result<Outcomes<T>, Status>>,
    {
        let response = match node.and_then(|id| self.topology().node(id)) {
            Some(node) => {
                let id = node.id;
                tokio::select! {
                    biased;
                    response = call(node, shards.clone()) => response,
                    status = self.wait_silent(id, waited) => Err(status),
                    // This node's own error at the deadline says more.
                    () = sleep_until(deadline), if id != self.topology().node => Ok(Vec::new()),
                }
            }
            None => {
                pause_for_hosts(waited, deadline).await;
                Ok(Vec::new())
            }
        };
        let mut response = response.map(BTreeMap::from_iter);
        let outcome = |id| match &mut response {
            Ok(outcomes) => (id, outcomes.remove(&id).unwrap_or_else(|| Err(unanswered(&[id])))),
            Err(status) => (id, Err(status.clone())),
        };
        shards.into_iter().map(outcome).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_without_an_answer_are_named_unless_another_one_refuses() {
        let silent = |id| (ShardId(id), Err(unanswered(&[ShardId(id)])));
        let mut outcomes = vec![silent(1), (ShardId(2), Ok(())), silent(3)];
        let status = Answers::from(outcomes.clone()).all().unwrap_err();
        assert!(status.message().ends_with("shard 1, shard 3"), "{status}");
        outcomes.push((ShardId(4), Err(Reason::NotHolder.status("", &[]))));
        let status = Answers::from(outcomes).available().unwrap_err();
        assert_eq!(Reason::of(&status), Some(Reason::NotHolder));
    }
}
