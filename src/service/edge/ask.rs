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

mod untyped;

use std::borrow::Borrow;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use tombolo_core::{
    ShardId,
    codec::{Codec, Reader, Writer},
};
use tombolo_proto::internal::v1::{self as internal};
use tombolo_shard::Shard;
use tonic::{Code, Status};

use self::untyped::Asking;
pub use crate::hosts::Answers;
use crate::{gateway::Gateway, hosts::Route, reason::Reason};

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
    let asking = Asking::new(question, context.borrow(), deadline);
    asking.shards(Vec::from_iter(shards)).await.downcast()
}

/// Asks the shards that have the keys of these ones, which may have split or split meanwhile.
pub async fn ask_leaves<Q: Question>(
    context: &impl Borrow<Q::Context>,
    shards: impl IntoIterator<Item = ShardId>,
    question: &Q,
    deadline: Instant,
) -> Answers<Q::Answer> {
    let asking = Asking::new(question, context.borrow(), deadline);
    asking.leaves(Vec::from_iter(shards)).await.downcast()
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
    Ok(Asking::new(question, context.borrow(), deadline).shard(shard).await?.downcast())
}

/// Answers the question of another node.
pub async fn serve<Q: Question>(
    context: &Q::Context,
    request: internal::AskShardsRequest,
    deadline: Instant,
) -> Result<internal::AskShardsResponse, Status> {
    let question = Q::decode(request.question).map_err(|_| unreadable())?;
    Asking::new(&question, context, deadline).serve(request.shards, request.needs_leader).await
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

pub fn encode_refusal(status: &Status) -> internal::ShardAnswer {
    internal::ShardAnswer {
        code: status.code().into(),
        message: status.message().to_owned(),
        content: Bytes::copy_from_slice(status.details()),
    }
}

/// The encoded answer, or the refusal.
pub fn decode_answer(answer: internal::ShardAnswer) -> Result<Bytes, Status> {
    match Code::from(answer.code) {
        Code::Ok => Ok(answer.content),
        code => Err(Status::with_details(code, answer.message, answer.content)),
    }
}
