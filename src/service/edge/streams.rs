//! Ends streams whose caller has lost its permission. Handlers do nothing for it.
//!
//! The caller of a stream remembers the checks that it has passed. They are repeated for every
//! message in either direction, after every change of the policy, and when a token expires.
//!
//! Invariants:
//! * A call is a stream unless the protocol files say that it is not (`methods::is_stream`).
//! * A response is checked after the handler has produced it, so it has nothing that was written
//!   after this node had applied a revocation.
//! * The handler's stream is dropped with the permission, even if the client does not read.
//!
//! Not here: streams between nodes and regions, whose connections end with their certificates
//! (`tombolo-net`).

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use futures::StreamExt as _;
use http_body::{Body as HttpBody, Frame};
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

use crate::{
    access::{AccessLayer, Caller},
    audit::Origin,
    methods::Needs,
    reason::Reason,
    status::with_token,
};

/// The permission with which a stream was opened.
pub(crate) struct Permission {
    pub(crate) layer: AccessLayer,
    pub(crate) caller: Caller,
    pub(crate) needs: Needs,
    /// For the audit log.
    pub(crate) method: &'static str,
    pub(crate) origin: Origin,
}

impl Permission {
    fn check(&self) -> Result<(), Status> {
        self.layer.access.check_again(&self.caller, self.needs)
    }

    /// The same requests, which fail as soon as the permission is lost.
    pub(crate) fn guard_requests(self: &Arc<Self>, body: Body) -> Body {
        let permission = Arc::clone(self);
        let frames = BodyStream::new(body).map(move |frame| permission.check().and(frame));
        Body::new(StreamBody::new(frames))
    }

    /// The same responses, which end with the refusal as soon as the permission is lost.
    pub(crate) fn guard_responses(self: Arc<Self>, mut response: Response<Body>) -> Response<Body> {
        if response.body().is_end_stream() {
            return response;
        }
        let progress = response.extensions_mut().remove().unwrap_or_default();
        response.map(|body| {
            let state = Mutex::new(State { body: Some(body), ..State::default() });
            let guard = Arc::new(Guard { permission: self, progress, state });
            let tasks = &guard.permission.layer.tasks;
            let task =
                tasks.spawn_for_request("stream guard", Arc::clone(&guard).end_when_refused());
            Body::new(Responses { guard, _task: AbortOnDropHandle::new(task) })
        })
    }
}

/// What the handler of a resumable stream and the edge tell each other. The handler adds it to the
/// extensions of its response.
#[derive(Clone, Default)]
pub struct Progress(Arc<Mutex<(Bytes, Option<Reason>)>>);

impl Progress {
    /// Notes the token of a response that is about to be sent. A refusal then includes it.
    pub fn set_resume_token(&self, token: Bytes) {
        self.0.lock().0 = token;
    }

    /// The reason for which the edge has ended the stream, if it has.
    pub fn refusal(&self) -> Option<Reason> {
        self.0.lock().1
    }
}

struct Responses {
    guard: Arc<Guard>,
    _task: AbortOnDropHandle<Option<()>>,
}

struct Guard {
    permission: Arc<Permission>,
    progress: Progress,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The handler's responses; `None` after the end.
    body: Option<Body>,
    /// The last one among the responses that were passed on.
    resume_token: Bytes,
    /// The refusal, until it is sent.
    trailers: Option<HeaderMap>,
    waker: Option<Waker>,
}

impl Guard {
    async fn end_when_refused(self: Arc<Self>) {
        let Permission { layer, caller, needs, .. } = &*self.permission;
        let refusal = layer.access.refusal(caller, *needs).await;
        let mut state = self.state.lock();
        self.end(&mut state, &refusal);
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    fn end(&self, state: &mut State, refusal: &Status) {
        let Some(body) = state.body.take() else { return };
        self.progress.0.lock().1 = Reason::of(refusal);
        drop(body);
        let Permission { layer, method, origin, .. } = &*self.permission;
        layer.auditor.record_refusal(method, origin, refusal);
        state.trailers = Some(trailers_of(&last_status(method, refusal, &state.resume_token)));
    }
}

/// The status that ends a stream of `method`.
fn last_status(method: &str, refusal: &Status, resume_token: &Bytes) -> Status {
    // The reason of such a refusal promises that nothing was done, but calls on this stream may have
    // been executed.
    if method == "Multiplex" && refusal.code() == tonic::Code::Unavailable {
        return Status::unavailable(refusal.message());
    }
    with_token(refusal, "resume_token", resume_token)
}

impl HttpBody for Responses {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let guard = &*self.guard;
        let mut state = guard.state.lock();
        if let Some(body) = &mut state.body {
            let Poll::Ready(frame) = Pin::new(body).poll_frame(context) else {
                state.waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            if !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
                state.body = None;
                return Poll::Ready(frame);
            }
            match guard.permission.check() {
                Ok(()) => {
                    state.resume_token = guard.progress.0.lock().0.clone();
                    return Poll::Ready(frame);
                }
                Err(refusal) => guard.end(&mut state, &refusal),
            }
        }
        Poll::Ready(state.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

/// The trailers that end a stream with this status.
pub(crate) fn trailers_of(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    // The code is added first, and clients take missing trailers for an error, too.
    status.add_header(&mut trailers).ok();
    trailers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_multiplex_does_not_invite_a_client_to_repeat_its_writes() {
        let end = |method, reason: Reason| {
            Reason::of(&last_status(method, &reason.status("refused", &[]), &Bytes::new()))
        };
        assert_eq!(end("Multiplex", Reason::ShardRebuilding), None);
        assert_eq!(end("Multiplex", Reason::Unauthenticated), Some(Reason::Unauthenticated));
        assert_eq!(end("Watch", Reason::ShardRebuilding), Some(Reason::ShardRebuilding));
    }
}
