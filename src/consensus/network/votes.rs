//! The newest votes that a peer's replicas have seen, for all groups on one stream.
//!
//! Leaders ask for them to confirm that they still lead ([`crate::reads`]). The answer comes from
//! memory, without the Raft core, and questions that are ready at the same time share a message.
//! Followers ask for read indexes in the same messages.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, stream};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_net::{Multiplexer, Protocol, ServeLimits};
use tombolo_proto::internal::v1 as pb;
use tombolo_proto::internal::v1::raft_service_client::RaftServiceClient;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::network::identity::Identities;
use crate::open_groups::OpenGroups;
use crate::types::{vote_from_wire, vote_to_wire};

const MESSAGE_BYTES: usize = 64 << 10;
/// The approximate size of a question, and of an answer.
const VOTE_BYTES: usize = 32;
const LIMITS: ServeLimits = ServeLimits { calls: 1 << 16, frame_bytes: MESSAGE_BYTES };
/// How long a question waits for its group to open, if it asks for that.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(1);

/// The stream of questions to one peer.
pub(crate) type VoteStream = Multiplexer<VoteProtocol>;

/// The messages of a [`VoteStream`].
pub(crate) struct VoteProtocol {
    pub(crate) node: u64,
    pub(crate) identities: Arc<Identities>,
    pub(crate) client: RaftServiceClient<Channel>,
}

impl Protocol for VoteProtocol {
    type Call = pb::VoteQuestion;
    type Reply = pb::VoteAnswer;
    type CallFrame = pb::VotesRequest;
    type ReplyFrame = pb::VotesResponse;

    const FRAME_BYTES_MAX: usize = MESSAGE_BYTES;

    async fn open(
        &self,
        frames: ReceiverStream<pb::VotesRequest>,
    ) -> Result<Streaming<pb::VotesResponse>, Status> {
        self.client.clone().votes(frames).await.map(Response::into_inner)
    }

    fn encode(&self, calls: Vec<(u64, Self::Call)>) -> pb::VotesRequest {
        let is_first = calls.first().is_none_or(|(number, _)| *number == 0);
        let question = |(number, question)| pb::VoteQuestion { number, ..question };
        pb::VotesRequest {
            identity: is_first.then(|| self.identities.identity_for(self.node)),
            questions: calls.into_iter().map(question).collect(),
        }
    }

    fn decode(&self, response: pb::VotesResponse) -> Vec<(u64, Result<Self::Reply, Status>)> {
        response.answers.into_iter().map(|answer| (answer.number, Ok(answer))).collect()
    }

    fn size_of(_: &Self::Call) -> usize {
        VOTE_BYTES
    }
}

/// Responds to a stream of questions of the node `from`, while it `is_reachable`.
pub(crate) fn respond(
    from: u64,
    first: pb::VotesRequest,
    requests: Streaming<pb::VotesRequest>,
    groups: OpenGroups,
    is_reachable: impl Fn() -> bool + Send + 'static,
) -> impl Stream<Item = Result<pb::VotesResponse, Status>> + Send {
    let start = move |request: pb::VotesRequest| {
        let answer = |pb::VoteQuestion { number, group, awaits_group, reader }| {
            let (groups, is_reachable) = (groups.clone(), is_reachable());
            let answer = async move {
                if awaits_group {
                    let _ = tokio::time::timeout(OPEN_WAIT_MAX, groups.opened(group)).await;
                }
                let group = groups.with_number(group).filter(|_| is_reachable);
                let Some(group) = group else {
                    return pb::VoteAnswer { number, ..Default::default() };
                };
                let is_read = reader.is_some();
                let barrier = match reader {
                    Some(vote) => group.read_barrier_for(from, vote_from_wire(vote)).await,
                    None => None,
                };
                let vote = group.replica().newest_vote();
                let barrier = barrier.filter(|barrier| barrier.term == vote.leader_id.term);
                let read_index = barrier.map(|barrier| barrier.index);
                let refuses_read = is_read && read_index.is_none();
                pb::VoteAnswer { number, vote: Some(vote_to_wire(&vote)), read_index, refuses_read }
            };
            answer.boxed()
        };
        request.questions.into_iter().map(answer).collect::<Vec<_>>().into_iter()
    };
    let requests = stream::iter([Ok(first)]).chain(requests);
    let respond = |answers| pb::VotesResponse { answers };
    tombolo_net::serve(requests, start, LIMITS, |_| VOTE_BYTES, respond)
}
