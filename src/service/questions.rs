//! `QuestionService`, and the table of the questions that nodes ask about shards ([`crate::edge::ask`]).

use tokio::time::Instant;
use tombolo_proto::internal::v1::{
    AskShardsRequest, AskShardsResponse,
    question_service_server::{QuestionService, QuestionServiceServer},
};
use tonic::{Request, Response, Status};

use crate::{
    backend::Backend,
    edge::{
        ask::{Question, serve},
        memory::reserved_response,
        reason::Reason,
    },
    nodes::api::NodeApi,
};

/// The largest questions have a module, or a page of the longest keys.
const REQUEST_BYTES_MAX: usize = 16 << 20;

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
    crate::api::backup::IsUsed => gateway,
    crate::api::backup::PinShard => pins,
    crate::api::conflict::CountLedger => gateway,
    crate::api::conflict::DescribeOpen => values,
    crate::api::conflict::IsStale => gateway,
    crate::api::conflict::LateGaps => gateway,
    crate::api::conflict::ListLate => gateway,
    crate::api::conflict::ListLedger => gateway,
    crate::api::conflict::ListOpen => gateway,
    crate::api::region::commits::ListIncomplete => regions,
    crate::api::region::leaders::LeaderTerm => gateway,
    crate::api::kv::scan::start::PrepareScan => values,
    crate::api::watch::questions::ReadDocuments => gateway,
    crate::api::watch::questions::ReadFeed => gateway,
    crate::api::watch::questions::StartFeed => gateway,
    crate::edge::gateway::RequireHeld => gateway,
    crate::edge::gateway::SurvivingWrites => gateway,
    crate::holders::commits::ConfirmParts => gateway,
    crate::holders::commits::FindParts => regions,
    crate::holders::describe::DescribeShard => gateway,
    crate::nodes::facts::AnsweringHolders => gateway,
    crate::nodes::facts::Facts => gateway,
    crate::nodes::facts::ReportProgress => gateway,
    crate::nodes::start_check::ComparedMember => gateway,
    crate::values::TryModule => values,
    crate::values::TrySchema => values,
    crate::values::commit::leader::CatchUp => values,
    crate::values::commit::leader::ListParts => values,
    crate::values::commit::leader::MayBeLate => values,
    crate::values::commit::leader::ReadChecked => values,
    crate::values::commit::leader::TakeStep => values,
    crate::values::ledger::FindEntry => gateway,
}

/// Implements `QuestionService`, on the Raft port.
pub struct QuestionApi {
    backend: Backend,
}

impl QuestionApi {
    /// The tonic service.
    pub fn service(backend: &Backend) -> QuestionServiceServer<Self> {
        let api = Self { backend: backend.clone() };
        QuestionServiceServer::new(api).max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl QuestionService for QuestionApi {
    async fn ask_shards(
        &self,
        request: Request<AskShardsRequest>,
    ) -> Result<Response<AskShardsResponse>, Status> {
        let gateway = self.backend.gateway();
        let deadline = gateway.call_options(&request).deadline;
        let (_, extensions, mut message) = request.into_parts();
        NodeApi::check_identity(&gateway, &extensions, message.identity.take())?;
        let response = answer(&self.backend, message, deadline).await?;
        let memory = gateway.memory().replies.charge(prost::Message::encoded_len(&response));
        Ok(reserved_response(response, memory))
    }
}
