//! Takes a question to the hosts of its shards, without knowing its type.
//!
//! Generic code would be compiled again for each of the many questions. The futures are on the heap for the
//! same reason: the compiler would look into them for each caller.

use std::{any::Any, collections::BTreeMap};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use prost::Message;
use tokio::time::Instant;
use tombolo_core::{ShardId, split::SHARD_IDS_MAX};
use tombolo_proto::internal::v1::{
    self as internal, question_service_client::QuestionServiceClient,
};
use tombolo_shard::{Shard, catalog::Node};
use tombolo_trace::Stage;
use tonic::{Request, Status};

use super::{Answers, Question, decode_answer, encode_refusal, unreadable};
use crate::{
    ask_many::QUESTION_BYTES_MAX,
    forward::RESPONSE_BYTES_MAX,
    hosts::{Route, is_for_another_host},
    routing::Routing,
};

trait AnyMessage: Any + Send + Sync {
    fn encoded(&self) -> Bytes;
}

impl<M: Message + 'static> AnyMessage for M {
    fn encoded(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

pub(super) struct Answer(Box<dyn AnyMessage>);

type Outcome = Result<Answer, Status>;

impl Answer {
    pub(super) fn downcast<T: 'static>(self) -> T {
        *(self.0 as Box<dyn Any>).downcast().expect("only a question makes its answers")
    }
}

impl Answers<Answer> {
    pub(super) fn downcast<T: 'static>(self) -> Answers<T> {
        let mut answered = BTreeMap::new();
        for (id, answer) in self.answered {
            answered.insert(id, answer.downcast());
        }
        Answers { answered, failed: self.failed }
    }
}

/// A [`Question`] with its context.
pub(super) struct Asking<'a> {
    routing: &'a Routing,
    name: &'static str,
    route: Route,
    includes_catalog: bool,
    is_frequent: bool,
    question: &'a dyn AnyMessage,
    answer: Box<dyn Fn(Shard) -> BoxFuture<'a, Outcome> + Send + Sync + 'a>,
    decode: fn(Bytes) -> Option<Answer>,
    deadline: Instant,
}

impl<'a> Asking<'a> {
    pub(super) fn new<Q: Question>(
        question: &'a Q,
        context: &'a Q::Context,
        deadline: Instant,
    ) -> Self {
        let answer = move |shard: Shard| async move {
            Ok(Answer(Box::new(question.answer(context, &shard, deadline).await?)))
        };
        Self {
            routing: &context.as_ref().routing,
            name: Q::NAME,
            route: Q::ROUTE,
            includes_catalog: question.includes_catalog(),
            is_frequent: question.is_frequent(),
            question,
            answer: Box::new(move |shard| Box::pin(answer(shard))),
            decode: |bytes| Some(Answer(Box::new(Q::Answer::decode(bytes).ok()?))),
            deadline,
        }
    }

    pub(super) fn shards(&self, shards: Vec<ShardId>) -> BoxFuture<'_, Answers<Answer>> {
        let is_placed = self.routing.shards().roster().is_placed();
        let needs_leader = is_placed && self.route == Route::Leader;
        if !is_placed && !self.is_any_ignored(&shards) {
            return Box::pin(async move { self.answer_here(shards, needs_leader).await.into() });
        }
        let call = move |node: Node, shards: Vec<ShardId>| async move {
            if node.id == self.routing.topology().node && !self.is_any_ignored(&shards) {
                return Ok(self.answer_here(shards, needs_leader).await);
            }
            let answers = self.send(&node, &shards, needs_leader).await?;
            let decode = |answer| (self.decode)(decode_answer(answer)?).ok_or_else(unreadable);
            Ok(shards.into_iter().zip(answers.into_iter().map(decode)).collect())
        };
        Box::pin(self.routing.call_hosts(shards, self.route, self.deadline, call))
    }

    pub(super) async fn leaves(&self, shards: Vec<ShardId>) -> Answers<Answer> {
        let mut answers = self.shards(shards).await;
        loop {
            let mut children = Vec::new();
            answers.failed.retain(|&id, status| {
                let has_split = self.routing.learn_split(status) && self.routing.has_split(id);
                if has_split {
                    children.extend(self.routing.topology().splits.map().leaves_of(id));
                }
                !has_split
            });
            if children.is_empty() {
                return answers;
            }
            let more = self.shards(children).await;
            answers.answered.extend(more.answered);
            answers.failed.extend(more.failed);
        }
    }

    pub(super) async fn shard(&self, id: ShardId) -> Outcome {
        let routing = self.routing;
        // The search among the hosts would begin with this node.
        if self.route == Route::Leader
            && routing.shards().leader_of(id) == Some(routing.topology().node)
            && routing.local(id).is_some()
        {
            match self.answer_one(id, true).await.map_err(|status| routing.noting_split(id, status))
            {
                Err(status) if is_for_another_host(&status) => {}
                outcome => return outcome,
            }
        }
        self.shards(vec![id]).await.all()?.remove(&id).ok_or_else(unreadable)
    }

    pub(super) async fn serve(
        &self,
        numbers: Vec<u32>,
        needs_leader: bool,
    ) -> Result<internal::AskShardsResponse, Status> {
        if numbers.len() > usize::from(SHARD_IDS_MAX) {
            return Err(unreadable());
        }
        let mut shards = Vec::new();
        for number in numbers {
            shards.push(self.routing.shard_of_number(number.into())?);
        }
        let outcomes = self.answer_here(shards, needs_leader).await;
        let answers = outcomes.into_iter().map(|(_, outcome)| match outcome {
            Ok(answer) => {
                internal::ShardAnswer { content: answer.0.encoded(), ..Default::default() }
            }
            Err(status) => encode_refusal(&status),
        });
        Ok(internal::AskShardsResponse { answers: answers.collect() })
    }

    fn is_any_ignored(&self, shards: &[ShardId]) -> bool {
        shards.iter().any(|&id| self.routing.ignores_replica(id))
    }

    fn answer_here(
        &self,
        shards: Vec<ShardId>,
        needs_leader: bool,
    ) -> BoxFuture<'_, Vec<(ShardId, Outcome)>> {
        let answer = |id| async move { (id, self.answer_one(id, needs_leader).await) };
        Box::pin(join_all(shards.into_iter().map(answer)))
    }

    async fn answer_one(&self, id: ShardId, needs_leader: bool) -> Outcome {
        let routing = self.routing;
        let shard = routing.replica(id)?;
        let outlasts_split = self.includes_catalog && id == routing.topology().catalog_shard();
        let check_split = || if outlasts_split { Ok(()) } else { routing.check_user_data(&shard) };
        check_split()?;
        if needs_leader {
            routing.require_leader(&shard)?;
        }
        let answer = (self.answer)(shard.clone()).await;
        // Also after an error, which the missing data may have caused.
        check_split()?;
        shard.check_open().map_err(|error| routing.status(error))?;
        answer
    }

    async fn send(
        &self,
        node: &Node,
        shards: &[ShardId],
        needs_leader: bool,
    ) -> Result<Vec<internal::ShardAnswer>, Status> {
        let request = internal::AskShardsRequest {
            identity: Some(self.routing.identity_to(node.id)),
            name: self.name.to_owned(),
            question: self.question.encoded(),
            shards: shards.iter().map(|id| id.0.into()).collect(),
            needs_leader,
        };
        let _stage = tombolo_trace::enter(Stage::Forward);
        let channels = self.routing.channels();
        let channel = || channels.for_questions(&node.raft);
        if self.is_frequent && request.question.len() <= QUESTION_BYTES_MAX {
            return channels.streams.send(&node.raft, channel, request, self.deadline).await;
        }
        let mut request = Request::new(request);
        request.set_timeout(self.deadline.saturating_duration_since(Instant::now()));
        let mut client =
            QuestionServiceClient::new(channel()?).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.ask_shards(request).await?.into_inner().answers)
    }
}
