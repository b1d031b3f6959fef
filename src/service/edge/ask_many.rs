//! The stream on which a node sends its frequent questions to another one. A gRPC call for each would cost more than
//! the step of a commit that it carries.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tombolo_net::{Multiplexer, Protocol};
use tombolo_proto::internal::v1::{self as pb, question_service_client::QuestionServiceClient};
use tonic::{Response, Status, Streaming, transport::Channel};

use crate::forward::RESPONSE_BYTES_MAX;

/// A larger question gets a call of its own, so that others do not wait behind it.
pub(crate) const QUESTION_BYTES_MAX: usize = 16 << 10;
pub const FRAME_BYTES: usize = 256 << 10;
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// By the address of the other node.
#[derive(Clone, Debug, Default)]
pub struct QuestionStreams(Arc<Mutex<BTreeMap<String, Multiplexer<Questions>>>>);

impl QuestionStreams {
    /// The other node goes on until the deadline, also if the result is dropped.
    pub async fn send(
        &self,
        address: &str,
        channel: impl FnOnce() -> Result<Channel, Status>,
        request: pb::AskShardsRequest,
        deadline: Instant,
    ) -> Result<Vec<pb::ShardAnswer>, Status> {
        let time_left = deadline.saturating_duration_since(Instant::now()).as_millis();
        let timeout_ms = time_left.try_into().unwrap_or(u32::MAX);
        let question = pb::NumberedQuestion { number: 0, timeout_ms, request: Some(request) };
        let answers = {
            let mut streams = self.0.lock();
            if !streams.contains_key(address) {
                let stream = Multiplexer::start(Questions(channel()?), OPEN_TIMEOUT);
                streams.insert(address.to_owned(), stream);
            }
            streams[address].send(question)
        };
        answers.await
    }
}

struct Questions(Channel);

impl Protocol for Questions {
    type Call = pb::NumberedQuestion;
    type Reply = Vec<pb::ShardAnswer>;
    type CallFrame = pb::AskManyRequest;
    type ReplyFrame = pb::AskManyResponse;

    const FRAME_BYTES_MAX: usize = FRAME_BYTES;

    async fn open(
        &self,
        frames: ReceiverStream<Self::CallFrame>,
    ) -> Result<Streaming<Self::ReplyFrame>, Status> {
        let client = QuestionServiceClient::new(self.0.clone());
        let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
        client.ask_many(frames).await.map(Response::into_inner)
    }

    fn encode(&self, calls: Vec<(u64, Self::Call)>) -> Self::CallFrame {
        let numbered = |(number, call)| pb::NumberedQuestion { number, ..call };
        pb::AskManyRequest { questions: calls.into_iter().map(numbered).collect() }
    }

    fn decode(&self, frame: Self::ReplyFrame) -> Vec<(u64, Result<Self::Reply, Status>)> {
        frame.answers.into_iter().map(|it| (it.number, Ok(it.answers))).collect()
    }

    fn size_of(call: &Self::Call) -> usize {
        call.encoded_len()
    }
}
