//! Asks shards a typed question, wherever their replicas are.
//!
//! A question is a protobuf message with a function that answers it from one replica. Nodes of different
//! releases exchange them, so names and tags never change their meaning.
//!
//! Invariants:
//! * Each shard that was asked has an answer or an error.
//! * An answer comes from a replica that was open until the answer was complete.
//! * A shard that has split refuses. [`ask_leaves`] then asks its children, so it covers each key once.
//!
//! Not here: the list of questions (`questions`), and grants, which the asking node checks.

use std::borrow::Borrow;

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use tokio::time::Instant;
use tombolo_core::{
    ShardId,
    codec::{Codec, Reader, Writer},
    split::SHARD_IDS_MAX,
};
use tombolo_proto::internal::v1::{
    self as internal, question_service_client::QuestionServiceClient,
};
use tombolo_shard::{Shard, catalog::Node};
use tombolo_trace::Stage;
use tonic::{Code, Request, Status};

pub use crate::hosts::Answers;
use crate::{
    ask_many::QUESTION_BYTES_MAX,
    forward::RESPONSE_BYTES_MAX,
    gateway::Gateway,
    hosts::{Route, is_for_another_host},
    reason::Reason,
};

/// A question that one replica of a shard answers.
pub trait Question: Message + Default + 'static {
    /// Identifies it between nodes.
    const NAME: &'static str;
    /// Until the roster is placed, this node's replica answers in any case.
    const ROUTE: Route = Route::AnyHost;
    /// Whether the catalog's shard answers even after it has passed its users' keys to its children.
    const INCLUDES_CATALOG: bool = false;
    type Answer: Message + Default + 'static;
    /// The part of a node that answers.
    type Context: AsRef<Gateway> + Sync;

    /// [`Self::INCLUDES_CATALOG`], for a question that may concern a system namespace.
    fn includes_catalog(&self) -> bool {
        Self::INCLUDES_CATALOG
    }

    /// Whether it shares a stream with others, which is cheaper. It needs a small answer, and goes on if its caller is dropped.
    fn is_frequent(&self) -> bool {
        false
    }

    /// May be repeated and cancelled. The replica may lag behind its leader.
    fn answer(
        &self,
        context: &Self::Context,
        shard: &Shard,
        deadline: Instant,
    ) -> impl Future<Output = Result<Self::Answer, Status>> + Send;
}

impl AsRef<Self> for Gateway {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// Asks each of these shards, with at most one call to each node unless hosts fail.
pub async fn ask_shards<Q: Question>(
    context: &impl Borrow<Q::Context>,
    shards: impl IntoIterator<Item = ShardId>,
    question: &Q,
    deadline: Instant,
) -> Answers<Q::Answer> {
    let (context, shards): (&Q::Context, Vec<_>) = (context.borrow(), shards.into_iter().collect());
    let gateway: &Gateway = context.as_ref();
    let is_placed = gateway.shards().roster().is_placed();
    let needs_leader = is_placed && Q::ROUTE == Route::Leader;
    if !is_placed && !is_any_ignored(gateway, &shards) {
        return answer_here(context, (shards, needs_leader), question, deadline).await.into();
    }
    let call = |node: Node, shards: Vec<ShardId>| async move {
        if node.id == gateway.topology().node && !is_any_ignored(gateway, &shards) {
            return Ok(answer_here(context, (shards, needs_leader), question, deadline).await);
        }
        let request = internal::AskShardsRequest {
            identity: Some(gateway.routing.identity_to(node.id)),
            name: Q::NAME.to_owned(),
            question: question.encode_to_vec().into(),
            shards: shards.iter().map(|id| id.0.into()).collect(),
            needs_leader,
        };
        let answers = send(gateway, &node, request, question.is_frequent(), deadline).await?;
        Ok(shards.into_iter().zip(answers.into_iter().map(decode_answer)).collect())
    };
    Box::pin(gateway.routing.call_hosts(shards, Q::ROUTE, deadline, call)).await
}

/// Asks the shards that have the keys of these ones, which may have split or split meanwhile.
pub async fn ask_leaves<Q: Question>(
    context: &impl Borrow<Q::Context>,
    shards: impl IntoIterator<Item = ShardId>,
    question: &Q,
    deadline: Instant,
) -> Answers<Q::Answer> {
    let gateway: &Gateway = Borrow::<Q::Context>::borrow(context).as_ref();
    let mut answers = ask_shards(context, shards, question, deadline).await;
    loop {
        let mut children = Vec::new();
        answers.failed.retain(|&id, status| {
            let has_split = gateway.routing.learn_split(status) && gateway.routing.has_split(id);
            if has_split {
                children.extend(gateway.topology().splits.map().leaves_of(id));
            }
            !has_split
        });
        if children.is_empty() {
            return answers;
        }
        let more = ask_shards(context, children, question, deadline).await;
        answers.answered.extend(more.answered);
        answers.failed.extend(more.failed);
    }
}

/// [`ask_leaves`] for all shards of the region.
pub async fn ask_all_shards<Q: Question>(
    context: &impl Borrow<Q::Context>,
    question: &Q,
    deadline: Instant,
) -> Answers<Q::Answer> {
    let gateway: &Gateway = Borrow::<Q::Context>::borrow(context).as_ref();
    let map = gateway.topology().splits.map();
    let shards = if question.includes_catalog() { map.groups() } else { map.leaves() };
    ask_leaves(context, shards, question, deadline).await
}

/// [`ask_shards`] for one shard.
pub async fn ask_shard<Q: Question>(
    context: &impl Borrow<Q::Context>,
    shard: ShardId,
    question: &Q,
    deadline: Instant,
) -> Result<Q::Answer, Status> {
    let gateway: &Gateway = Borrow::<Q::Context>::borrow(context).as_ref();
    // The search among the hosts would begin with this node.
    if Q::ROUTE == Route::Leader
        && gateway.shards().leader_of(shard) == Some(gateway.topology().node)
        && gateway.routing.local(shard).is_some()
    {
        let answer =
            answer_one(Borrow::<Q::Context>::borrow(context), (shard, true), question, deadline)
                .await;
        match answer.map_err(|status| gateway.routing.noting_split(shard, status)) {
            Err(status) if is_for_another_host(&status) => {}
            outcome => return outcome,
        }
    }
    let mut answers = ask_shards(context, [shard], question, deadline).await.all()?;
    answers.remove(&shard).ok_or_else(unreadable)
}

/// Answers the question of another node.
pub async fn serve<Q: Question>(
    context: &Q::Context,
    request: internal::AskShardsRequest,
    deadline: Instant,
) -> Result<internal::AskShardsResponse, Status> {
    let gateway: &Gateway = context.as_ref();
    let question = Q::decode(request.question).map_err(|_| unreadable())?;
    if usize::from(SHARD_IDS_MAX) < request.shards.len() {
        return Err(unreadable());
    }
    let mut shards = Vec::new();
    for number in request.shards {
        shards.push(gateway.routing.shard_of_number(number.into())?);
    }
    let outcomes = answer_here(context, (shards, request.needs_leader), &question, deadline).await;
    let answers = outcomes.into_iter().map(|(_, outcome)| encode_answer(outcome)).collect();
    Ok(internal::AskShardsResponse { answers })
}

/// A value of `core` as a field of a question or an answer.
pub fn encode(value: &impl Codec) -> Bytes {
    Writer::exact(|writer| value.encode(writer))
}

pub fn decode<T: Codec>(bytes: &Bytes) -> Result<T, Status> {
    T::decode(&mut Reader::new("message", bytes.clone())).map_err(|_| unreadable())
}

/// The status if a question or an answer is malformed.
pub fn unreadable() -> Status {
    Reason::Internal.status("a message of another node cannot be read", &[])
}

fn is_any_ignored(gateway: &Gateway, shards: &[ShardId]) -> bool {
    shards.iter().any(|&id| gateway.routing.ignores_replica(id))
}

async fn answer_here<Q: Question>(
    context: &Q::Context,
    (shards, needs_leader): (Vec<ShardId>, bool),
    question: &Q,
    deadline: Instant,
) -> Vec<(ShardId, Result<Q::Answer, Status>)> {
    let answer = |id| answer_one(context, (id, needs_leader), question, deadline);
    let outcomes = join_all(shards.clone().into_iter().map(answer)).await;
    shards.into_iter().zip(outcomes).collect()
}

async fn answer_one<Q: Question>(
    context: &Q::Context,
    (id, needs_leader): (ShardId, bool),
    question: &Q,
    deadline: Instant,
) -> Result<Q::Answer, Status> {
    let gateway: &Gateway = context.as_ref();
    let shard = gateway.routing.replica(id)?;
    let outlasts_split = question.includes_catalog() && id == gateway.topology().catalog_shard();
    let check_split =
        || if outlasts_split { Ok(()) } else { gateway.routing.check_user_data(&shard) };
    check_split()?;
    if needs_leader {
        gateway.routing.require_leader(&shard)?;
    }
    let answer = question.answer(context, &shard, deadline).await;
    // Also after an error, which the missing data may have caused.
    check_split()?;
    shard.check_open().map_err(|error| gateway.status(error))?;
    answer
}

async fn send(
    gateway: &Gateway,
    node: &Node,
    request: internal::AskShardsRequest,
    is_frequent: bool,
    deadline: Instant,
) -> Result<Vec<internal::ShardAnswer>, Status> {
    let _stage = tombolo_trace::enter(Stage::Forward);
    let channel = || gateway.routing.channels().for_questions(&node.raft);
    if is_frequent && request.question.len() <= QUESTION_BYTES_MAX {
        return gateway
            .routing
            .channels()
            .streams
            .send(&node.raft, channel, request, deadline)
            .await;
    }
    let mut request = Request::new(request);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    let client = QuestionServiceClient::new(channel()?);
    let response = client.max_decoding_message_size(RESPONSE_BYTES_MAX).ask_shards(request).await?;
    Ok(response.into_inner().answers)
}

pub fn encode_answer(outcome: Result<impl Message, Status>) -> internal::ShardAnswer {
    match outcome {
        Ok(answer) => {
            internal::ShardAnswer { content: answer.encode_to_vec().into(), ..Default::default() }
        }
        Err(status) => internal::ShardAnswer {
            code: status.code().into(),
            message: status.message().to_owned(),
            content: Bytes::copy_from_slice(status.details()),
        },
    }
}

fn decode_answer<A: Message + Default>(answer: internal::ShardAnswer) -> Result<A, Status> {
    match Code::from(answer.code) {
        Code::Ok => A::decode(answer.content).map_err(|_| unreadable()),
        code => Err(Status::with_details(code, answer.message, answer.content)),
    }
}
