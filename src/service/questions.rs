//! `QuestionService`, and the table of the questions that nodes ask about shards ([`tombolo_edge::ask`]).

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, stream::BoxStream};
use prost::Message as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::split::SHARD_IDS_MAX;
use tombolo_edge::{
    ask::{Question, encode_refusal, serve},
    ask_many::FRAME_BYTES,
    memory::reserved_response,
    reason::Reason,
};
use tombolo_net::ServeLimits;
use tombolo_proto::internal::v1::{
    AskManyRequest, AskManyResponse, AskShardsRequest, AskShardsResponse, NumberedAnswer,
    NumberedQuestion,
    question_service_server::{QuestionService, QuestionServiceServer},
};
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::backend::Backend;

/// The largest questions have a module, or a page of the longest keys.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Many calls, because a step that waits for a lock must not keep out the one that releases it.
const STREAM_LIMITS: ServeLimits = ServeLimits { calls: 1 << 16, frame_bytes: FRAME_BYTES };

/// A row has a question, and the method of [`Backend`] that returns its context.
macro_rules! questions {
    ($($question:ty => $context:ident,)*) => {
        /// Two questions with the same name would make a pattern unreachable.
        #[deny(unreachable_patterns)]
        async fn answer(
            backend: &Backend,
            request: AskShardsRequest,
            deadline: Instant,
        ) -> Result<AskShardsResponse, Status> {
            match request.name.as_str() {
                $(<$question as Question>::NAME => {
                    Box::pin(serve::<$question>(&backend.$context(), request, deadline)).await
                })*
                _ => Err(Reason::RequestInvalid.status("this node does not know the question", &[])),
            }
        }
    };
}

questions! {
    tombolo_admin::backup::AskOrigins => snapshots,
    tombolo_admin::backup::AwaitOrigins => snapshots,
    tombolo_admin::backup::CheckPin => snapshots,
    tombolo_admin::backup::FindLaterParts => snapshots,
    tombolo_admin::backup::IsUsed => gateway,
    tombolo_admin::backup::ReadChanges => regions,
    tombolo_admin::backup::PinShard => snapshots,
    tombolo_admin::erasure::questions::DeleteToErase => gateway,
    tombolo_admin::erasure::questions::RecordErasure => gateway,
    tombolo_admin::namespace::indexes::DescribeIndexes => gateway,
    tombolo_data::conflict::CountLedger => gateway,
    tombolo_data::conflict::DescribeOpen => values,
    tombolo_data::conflict::IsStale => gateway,
    tombolo_data::conflict::LateGaps => gateway,
    tombolo_data::conflict::ListLate => gateway,
    tombolo_data::conflict::ListLedger => gateway,
    tombolo_data::conflict::ListOpen => gateway,
    tombolo_admin::region::commits::ListIncomplete => regions,
    tombolo_admin::region::leaders::LeaderTerm => gateway,
    tombolo_data::kv::scan::start::PrepareScan => values,
    tombolo_data::watch::keep::KeepPosition => gateway,
    tombolo_data::watch::questions::ReadDocuments => gateway,
    tombolo_data::watch::questions::ReadFeed => gateway,
    tombolo_data::watch::questions::StartFeed => gateway,
    tombolo_edge::gateway::CheckWitnesses => gateway,
    tombolo_edge::gateway::ReadIndex => gateway,
    tombolo_edge::gateway::RequireHeld => gateway,
    tombolo_edge::gateway::SurvivingWrites => gateway,
    tombolo_peers::regions::commits::ConfirmParts => gateway,
    tombolo_peers::regions::commits::FindParts => regions,
    tombolo_peers::regions::describe::DescribeShard => gateway,
    tombolo_peers::regions::handover::HandOverShard => gateway,
    tombolo_peers::nodes::facts::AnsweringHolders => gateway,
    tombolo_peers::nodes::facts::Facts => gateway,
    tombolo_peers::nodes::facts::ReportProgress => gateway,
    tombolo_peers::nodes::start_check::ComparedMember => gateway,
    tombolo_data::values::TryModule => values,
    tombolo_data::values::TrySchema => values,
    tombolo_data::values::commit::leader::CatchUp => values,
    tombolo_data::values::commit::leader::ListParts => values,
    tombolo_data::values::commit::leader::MayBeLate => values,
    tombolo_data::values::commit::leader::ReadChecked => values,
    tombolo_data::values::commit::leader::TakeStep => values,
    tombolo_data::values::ledger::FindEntry => gateway,
    tombolo_data::values::recheck::RecheckKeys => values,
    tombolo_data::values::turns::EndTurn => values,
    tombolo_data::values::turns::TakeTurn => values,
}

/// Implements `QuestionService`, on the Raft port.
pub struct QuestionApi {
    backend: Backend,
    stop: CancellationToken,
}

impl QuestionApi {
    /// The tonic service. Its streams take no more questions when `stop` fires.
    pub fn service(backend: &Backend, stop: CancellationToken) -> QuestionServiceServer<Self> {
        let api = Self { backend: backend.clone(), stop };
        QuestionServiceServer::new(api).max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

#[tombolo_proto::handlers]
impl QuestionService for QuestionApi {
    type AskManyStream = BoxStream<'static, Result<AskManyResponse, Status>>;

    async fn ask_many(
        &self,
        request: Request<Streaming<AskManyRequest>>,
    ) -> Result<Response<Self::AskManyStream>, Status> {
        let (_, extensions, frames) = request.into_parts();
        let shared = Arc::new((self.backend.clone(), extensions));
        let start = move |frame: AskManyRequest| {
            let shared = Arc::clone(&shared);
            frame
                .questions
                .into_iter()
                .map(move |it| answer_numbered(Arc::clone(&shared), it).boxed())
        };
        let frames = frames.take_until(self.stop.clone().cancelled_owned());
        let (size, encode) = (NumberedAnswer::encoded_len, |answers| AskManyResponse { answers });
        Ok(Response::new(tombolo_net::serve(frames, start, STREAM_LIMITS, size, encode).boxed()))
    }

    async fn ask_shards(
        &self,
        request: Request<AskShardsRequest>,
    ) -> Result<Response<AskShardsResponse>, Status> {
        let gateway = self.backend.gateway();
        let deadline = gateway.call_options(&request).deadline;
        let (_, extensions, mut message) = request.into_parts();
        gateway.routing.check_identity(&extensions, message.identity.take())?;
        let response = answer(&self.backend, message, deadline).await?;
        let memory = gateway.memory().replies.charge(response.encoded_len());
        Ok(reserved_response(response, memory))
    }
}

async fn answer_numbered(
    shared: Arc<(Backend, Extensions)>,
    question: NumberedQuestion,
) -> NumberedAnswer {
    let ((backend, extensions), mut request) = (&*shared, question.request.unwrap_or_default());
    let (gateway, count) = (backend.gateway(), request.shards.len().min(SHARD_IDS_MAX.into()));
    let deadline = gateway.deadline_in(Some(Duration::from_millis(question.timeout_ms.into())));
    let response = match gateway.routing.check_identity(extensions, request.identity.take()) {
        Ok(()) => answer(backend, request, deadline).await,
        Err(status) => Err(status),
    };
    let for_each_shard = |status| vec![encode_refusal(&status); count];
    NumberedAnswer {
        number: question.number,
        answers: response.map_or_else(for_each_shard, |it| it.answers),
    }
}
