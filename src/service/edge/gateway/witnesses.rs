//! The [witnesses](tombolo_core::witness) of the tokens that a node issues and receives.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, ShardId, level,
    token::SessionToken,
    witness::{History, HistoryRef, Witnesses},
};
use tombolo_shard::{Shard, witnesses::await_witnessed};
use tonic::Status;

use crate::{
    ask::{Question, ask_leaves, decode, encode},
    gateway::Gateway,
    hosts::Route,
};

/// What other nodes have reported of the shards that they have served a request from.
pub type Histories = BTreeMap<ShardId, History>;

impl Gateway {
    /// Makes witnesses from the `reported` history of a shard, or else from that of this node's replica.
    pub fn witnesses(
        &self,
        namespace: NamespaceId,
        shard: ShardId,
        reported: Option<&Histories>,
        make: impl FnOnce(HistoryRef<'_>) -> Witnesses,
    ) -> Witnesses {
        // The system namespaces stay in the catalog's shard when it splits.
        if namespace.is_system() || self.topology().written_level() < level::WITNESSES {
            return Witnesses::NONE;
        }
        match reported.and_then(|histories| histories.get(&shard)) {
            Some(history) => make(history.borrowed()),
            None => match self.shards().replica(shard) {
                Ok(replica) => replica.store().with_history(namespace, make),
                Err(_) => Witnesses::NONE,
            },
        }
    }

    /// Adds witnesses to a session for the writes of this region that it has newly seen. Only those of the `reported`
    /// namespace come from other nodes.
    pub fn witness_session(
        &self,
        session: &mut SessionToken,
        reported: Option<(NamespaceId, &Histories)>,
    ) {
        session.witness(self.topology().region, |namespace, shard, write, earlier| {
            let histories =
                reported.filter(|&(of, _)| of == namespace).map(|(_, histories)| histories);
            // A later witness would hide that an earlier one is refuted.
            self.witnesses(namespace, shard, histories, |history| {
                match history.refutation(earlier) {
                    Some(_) => Witnesses::NONE,
                    None => history.witnesses([write]),
                }
            })
        });
    }

    /// Waits until the shards have the witnessed writes. Fails if one belongs to a lost history. Each of `all` concerns
    /// the shards that overlap its shard, and no sibling of that shard.
    pub async fn check_witnesses(
        &self,
        namespace: NamespaceId,
        all: &[(ShardId, Witnesses)],
        deadline: Instant,
    ) -> Result<(), Status> {
        let map = self.topology().splits.map();
        let mut open = BTreeMap::<ShardId, CheckWitnesses>::new();
        for (id, witnesses) in all {
            let confirms = |shard: Shard| {
                shard.store().with_history(namespace, |history| history.confirms(witnesses))
            };
            for leaf in map.leaves_of(*id) {
                if !self.routing.local(leaf).is_some_and(confirms) {
                    let question = open.entry(leaf).or_default();
                    question.namespace = namespace.0;
                    question.witnesses.push(encode(&(*id, witnesses.clone())));
                }
            }
        }
        let ask = async |(id, question)| ask_leaves(self, [id], &question, deadline).await.all();
        try_join_all(Vec::from_iter(open.into_iter().map(ask))).await.map(drop)
    }
}

/// See [`await_witnessed`].
#[derive(Clone, prost::Message)]
pub struct CheckWitnesses {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    /// Each with its shard.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    witnesses: Vec<Bytes>,
}

impl Question for CheckWitnesses {
    const NAME: &'static str = "check witnesses";
    const ROUTE: Route = Route::Leader;
    type Answer = ();
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<(), Status> {
        let namespace = NamespaceId(self.namespace);
        for encoded in &self.witnesses {
            let (id, witnesses): (ShardId, Witnesses) = decode(encoded)?;
            if !shard.topology().tree().overlap(id, shard.id()) {
                continue;
            }
            let checked = await_witnessed(shard, namespace, &witnesses, deadline).await;
            gateway.check_still_held(shard, namespace)?;
            checked.map_err(|error| gateway.status(error))?;
        }
        Ok(())
    }
}
