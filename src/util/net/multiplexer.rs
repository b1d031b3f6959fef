//! Many concurrent calls on one stream.
//!
//! A gRPC call costs more than the small message in it. So calls that are ready at the same time
//! share a frame of one bidirectional stream, and their replies share another. Before building a
//! frame, each side lets other tasks run, which may add to it. So frames grow with the load, without
//! a timer. Replies arrive in any order, so a slow call does not delay others.
//!
//! Both sides are here: [`Multiplexer`] sends calls, and [`serve`] replies to them.
//!
//! Invariants:
//! * Calls start on the receiver in the order in which they were sent, unless they are [late](Protocol::is_late).
//! * Every call gets a reply or an error, also if the stream breaks.
//! * Dropping a call's future withdraws the call only while it is queued.
//!
//! Not here: timeouts and retries, which callers decide on.

use std::{
    collections::{HashMap, VecDeque},
    future::Future,
    sync::Arc,
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_tasks::Tasks;
use tonic::{Code, Status, Streaming};

/// Maximum number of calls per frame.
const FRAME_CALLS_MAX: usize = 512;

/// The messages of a multiplexed stream, as seen by the caller.
pub trait Protocol: Send + Sync + 'static {
    type Call: Send + 'static;
    type Reply: Send + 'static;
    /// A message with several calls.
    type CallFrame: Send + 'static;
    /// A message with several replies.
    type ReplyFrame: Send + 'static;

    /// A frame takes no more calls if they would exceed this size.
    const FRAME_BYTES_MAX: usize;
    /// Further calls stay in the queue, where their callers can still withdraw them.
    const UNANSWERED_MAX: usize = usize::MAX;

    /// Opens a stream.
    fn open(
        &self,
        frames: ReceiverStream<Self::CallFrame>,
    ) -> impl Future<Output = Result<Streaming<Self::ReplyFrame>, Status>> + Send;

    /// Builds a frame from calls and their ids.
    fn encode(&self, calls: Vec<(u64, Self::Call)>) -> Self::CallFrame;

    /// The replies of a frame, with the ids of their calls.
    fn decode(&self, frame: Self::ReplyFrame) -> Vec<(u64, Result<Self::Reply, Status>)>;

    /// The approximate size of a call.
    fn size_of(call: &Self::Call) -> usize;

    /// Whether a queued call should let all newer ones pass. Otherwise, a growing queue would have each call sent
    /// just before its caller gives up.
    fn is_late(_call: &Self::Call, _now: Instant) -> bool {
        false
    }
}

struct Queued<P: Protocol> {
    call: P::Call,
    reply: oneshot::Sender<Result<P::Reply, Status>>,
    place: Place,
}

/// Each call has a clone until it is answered or dropped unsent, so their number counts the calls.
type Place = Arc<()>;

/// Where the reply to a call goes.
type Pending<P> = (oneshot::Sender<Result<<P as Protocol>::Reply, Status>>, Place);

/// Sends calls to one peer. Clones share the stream, which is opened on demand, and again after it
/// breaks.
pub struct Multiplexer<P: Protocol> {
    calls: mpsc::UnboundedSender<Queued<P>>,
    /// Not one for each clone.
    place: Arc<Place>,
}

impl<P: Protocol> Clone for Multiplexer<P> {
    fn clone(&self) -> Self {
        Self { calls: self.calls.clone(), place: Arc::clone(&self.place) }
    }
}

impl<P: Protocol> std::fmt::Debug for Multiplexer<P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Multiplexer").finish_non_exhaustive()
    }
}

impl<P: Protocol> Multiplexer<P> {
    /// Starts a task that sends the calls, until the last clone is dropped. A stream that the peer
    /// does not accept within `open_timeout` fails.
    pub fn start(protocol: P, open_timeout: Duration) -> Self {
        let (calls, queue) = mpsc::unbounded_channel();
        tokio::spawn(run(protocol, open_timeout, queue));
        Self { calls, place: Arc::default() }
    }

    /// Like [`start`](Self::start), as the background task `name` of a node.
    pub fn start_in(
        tasks: &Tasks,
        name: &'static str,
        protocol: P,
        open_timeout: Duration,
    ) -> Self {
        let (calls, queue) = mpsc::unbounded_channel();
        tasks.spawn(name, run(protocol, open_timeout, queue));
        Self { calls, place: Arc::default() }
    }

    /// Whether another call would have to wait for replies. Calls whose callers have gone count, too.
    pub fn is_full(&self) -> bool {
        P::UNANSWERED_MAX < Arc::strong_count(&*self.place)
    }

    /// Sends a call immediately, in the order of the calls to this method. The returned future
    /// waits for the reply.
    pub fn send(
        &self,
        call: P::Call,
    ) -> impl Future<Output = Result<P::Reply, Status>> + Send + use<P> {
        let (reply, received) = oneshot::channel();
        // If the task has stopped, `reply` is dropped.
        let _ = self.calls.send(Queued { call, reply, place: Arc::clone(&*self.place) });
        async {
            received.await.unwrap_or_else(|_| Err(Status::unavailable("the connection is closed")))
        }
    }
}

async fn run<P: Protocol>(
    protocol: P,
    open_timeout: Duration,
    queue: mpsc::UnboundedReceiver<Queued<P>>,
) {
    let mut waiting = Waiting { queue, timely: VecDeque::new(), late: VecDeque::new() };
    while !waiting.is_empty() || waiting.receive().await {
        let (frames, outgoing) = mpsc::channel(1);
        let mut sender = Sender { frames, pending: HashMap::new(), next_id: 0 };
        // The peer accepts the stream when it has received the first frame.
        let first = sender.next_frame(&protocol, &mut waiting);
        if sender.frames.try_send(first).is_err() {
            continue;
        }
        let opened = protocol.open(ReceiverStream::new(outgoing));
        let status = match tokio::time::timeout(open_timeout, opened).await {
            Ok(Ok(replies)) => sender.run(&protocol, replies, &mut waiting).await,
            Ok(Err(status)) => Some(status),
            Err(_) => Some(Status::unavailable("the peer did not accept the stream in time")),
        };
        let Some(status) = status else { return };
        for (reply, _) in sender.pending.into_values() {
            // The caller may have been dropped.
            let _ = reply.send(Err(status.clone()));
        }
    }
}

/// The calls that have not been sent.
struct Waiting<P: Protocol> {
    queue: mpsc::UnboundedReceiver<Queued<P>>,
    timely: VecDeque<Queued<P>>,
    /// The newest first.
    late: VecDeque<Queued<P>>,
}

impl<P: Protocol> Waiting<P> {
    /// Ignores `queue`.
    fn is_empty(&self) -> bool {
        self.timely.is_empty() && self.late.is_empty()
    }

    /// Waits for a call. Returns `false` if there are no more callers. Cancel safe.
    async fn receive(&mut self) -> bool {
        self.queue.recv().await.map(|first| self.timely.push_back(first)).is_some()
    }

    /// Takes the queued calls, and sets the late ones aside.
    fn update(&mut self) {
        let (count, now) = (self.queue.len(), Instant::now());
        self.timely.extend((0..count).map_while(|_| self.queue.try_recv().ok()));
        while let Some(late) = self.timely.pop_front_if(|it| P::is_late(&it.call, now)) {
            self.late.push_front(late);
        }
        while self.late.pop_back_if(|it| it.reply.is_closed()).is_some() {}
    }

    /// The calls that are next.
    fn first(&mut self) -> &mut VecDeque<Queued<P>> {
        if self.timely.is_empty() { &mut self.late } else { &mut self.timely }
    }
}

/// The sending side of an open stream.
struct Sender<P: Protocol> {
    frames: mpsc::Sender<P::CallFrame>,
    pending: HashMap<u64, Pending<P>>,
    next_id: u64,
}

impl<P: Protocol> Sender<P> {
    /// Sends calls until the stream breaks, and returns the reason; `None` if there are no more
    /// callers.
    async fn run(
        &mut self,
        protocol: &P,
        mut replies: Streaming<P::ReplyFrame>,
        waiting: &mut Waiting<P>,
    ) -> Option<Status> {
        loop {
            let (frames, may_send) = (self.frames.clone(), self.pending.len() < P::UNANSWERED_MAX);
            // All branches are cancel safe.
            tokio::select! {
                biased;
                reply = replies.message() => match reply {
                    Ok(Some(frame)) => self.deliver(protocol, frame),
                    Ok(None) => return Some(Status::unavailable("the peer closed the stream")),
                    Err(status) => return Some(broken(status)),
                },
                is_open = waiting.receive(), if waiting.is_empty() => {
                    if !is_open {
                        return None;
                    }
                }
                // While the transport sends the last frame, calls accumulate for the next one.
                room = frames.reserve(), if may_send && !waiting.is_empty() => {
                    let Ok(room) = room else {
                        return Some(Status::unavailable("the connection is closed"));
                    };
                    // The callers of the last replies may be about to send their next calls.
                    yield_now().await;
                    room.send(self.next_frame(protocol, waiting));
                }
            }
        }
    }

    /// Builds a frame from the first of the waiting calls.
    fn next_frame(&mut self, protocol: &P, waiting: &mut Waiting<P>) -> P::CallFrame {
        waiting.update();
        let (mut calls, mut bytes) =
            (Vec::with_capacity(waiting.timely.len().min(FRAME_CALLS_MAX)), 0);
        while self.pending.len() < P::UNANSWERED_MAX
            && calls.len() < FRAME_CALLS_MAX
            && let waiting = waiting.first()
            && let Some(next) = waiting.front()
        {
            if next.reply.is_closed() {
                // The caller was dropped.
                waiting.pop_front();
                continue;
            }
            bytes += P::size_of(&next.call);
            if P::FRAME_BYTES_MAX < bytes && !calls.is_empty() {
                break;
            }
            let Some(Queued { call, reply, place }) = waiting.pop_front() else { break };
            calls.push((self.next_id, call));
            self.pending.insert(self.next_id, (reply, place));
            self.next_id += 1;
        }
        protocol.encode(calls)
    }

    fn deliver(&mut self, protocol: &P, frame: P::ReplyFrame) {
        for (id, result) in protocol.decode(frame) {
            if let Some((reply, _)) = self.pending.remove(&id) {
                // The caller may have been dropped.
                let _ = reply.send(result);
            }
        }
    }
}

/// The status of the calls in a stream that broke. Its own status may mean that *a* call was
/// refused, but each of them may have been executed.
fn broken(status: Status) -> Status {
    match status.code() {
        Code::Unavailable | Code::Cancelled | Code::Aborted => status,
        _ if crate::is_transport_error(&status) => status,
        _ => Status::unavailable(format!("the stream broke: {}", status.message())),
    }
}

/// The limits of the replying side of a stream.
#[derive(Clone, Copy, Debug)]
pub struct ServeLimits {
    /// Maximum number of calls that run at the same time. Further frames have to wait.
    pub calls: usize,
    /// A frame takes no more replies after this size.
    pub frame_bytes: usize,
}

/// The replying side of a stream: starts the calls of each frame, and sends the replies that are
/// ready together. After the last frame, completes the calls that have started.
///
/// `start` turns a frame into its calls, and `encode` replies into a frame. `size_of` is the
/// approximate size of a reply. The calls run in a task of their own, so they complete even if the
/// caller does not read the replies. They are dropped when the returned stream is.
pub fn serve<C, I, R, F>(
    frames: impl Stream<Item = Result<C, Status>> + Send + 'static,
    start: impl FnMut(C) -> I + Send + 'static,
    limits: ServeLimits,
    size_of: fn(&R) -> usize,
    encode: fn(Vec<R>) -> F,
) -> ReceiverStream<Result<F, Status>>
where
    C: Send + 'static,
    I: ExactSizeIterator<Item = BoxFuture<'static, R>> + Send + 'static,
    R: Send + 'static,
    F: Send + 'static,
{
    let (replies, stream) = mpsc::channel(1);
    let running = FuturesUnordered::new();
    let frames = frames.boxed().fuse();
    let server =
        Server { frames, start, limits, size_of, running, ready: VecDeque::new(), ready_bytes: 0 };
    tokio::spawn(server.run(replies, encode));
    ReceiverStream::new(stream)
}

struct Server<C, H, R> {
    frames: stream::Fuse<BoxStream<'static, Result<C, Status>>>,
    start: H,
    limits: ServeLimits,
    size_of: fn(&R) -> usize,
    running: FuturesUnordered<BoxFuture<'static, R>>,
    /// Replies that have not been sent, with their sizes.
    ready: VecDeque<(R, usize)>,
    ready_bytes: usize,
}

impl<C, I, H, R> Server<C, H, R>
where
    I: ExactSizeIterator<Item = BoxFuture<'static, R>>,
    H: FnMut(C) -> I,
{
    async fn run<F>(mut self, replies: mpsc::Sender<Result<F, Status>>, encode: fn(Vec<R>) -> F) {
        loop {
            let is_complete = self.running.is_empty() && self.ready.is_empty();
            if is_complete && self.frames.is_done() {
                return;
            }
            // A caller that does not read its replies cannot start more calls.
            let has_room = self.running.len() < self.limits.calls
                && self.ready_bytes < self.limits.frame_bytes;
            // All branches are cancel safe.
            tokio::select! {
                biased;
                () = replies.closed() => return,
                room = replies.reserve(), if !self.ready.is_empty() => {
                    let Ok(room) = room else { return };
                    // Calls often complete together: the writes of one log entry, for example.
                    yield_now().await;
                    while let Some(Some(reply)) = self.running.next().now_or_never() {
                        self.keep(reply);
                    }
                    room.send(Ok(encode(self.take_ready())));
                }
                Some(reply) = self.running.next() => self.keep(reply),
                frame = self.frames.next(), if has_room && !self.frames.is_done() => {
                    let started = frame.map(|frame| frame.and_then(|frame| self.start(frame)));
                    if let Some(Err(status)) = started {
                        // Calls that are no longer polled must not keep their places in queues.
                        self.running.clear();
                        // The caller may have closed the stream.
                        let _ = replies.send(Err(status)).await;
                        return;
                    }
                }
            }
        }
    }

    fn start(&mut self, frame: C) -> Result<(), Status> {
        let calls = (self.start)(frame);
        if FRAME_CALLS_MAX < calls.len() {
            let text =
                format!("{} calls in a message; the limit is {FRAME_CALLS_MAX}", calls.len());
            return Err(Status::invalid_argument(text));
        }
        self.running.extend(calls);
        Ok(())
    }

    fn keep(&mut self, reply: R) {
        let size = (self.size_of)(&reply);
        self.ready_bytes += size;
        self.ready.push_back((reply, size));
    }

    /// Takes the replies of the next frame.
    fn take_ready(&mut self) -> Vec<R> {
        let (mut replies, mut bytes) = (Vec::with_capacity(self.ready.len()), 0);
        while bytes < self.limits.frame_bytes
            && let Some((reply, size)) = self.ready.pop_front()
        {
            bytes += size;
            replies.push(reply);
        }
        self.ready_bytes = self.ready_bytes.saturating_sub(bytes);
        replies
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    const LIMITS: ServeLimits = ServeLimits { calls: 100, frame_bytes: 100 };

    fn start(frame: Vec<u32>) -> std::vec::IntoIter<BoxFuture<'static, u32>> {
        let call = |number| match number {
            0 => pending().boxed(),
            // Completes when the others have been polled.
            1 => yield_now().map(move |()| number).boxed(),
            _ => ready(number).boxed(),
        };
        frame.into_iter().map(call).collect::<Vec<_>>().into_iter()
    }

    /// Odd numbers are late.
    struct Numbers;

    impl Protocol for Numbers {
        type Call = u32;
        type Reply = ();
        type CallFrame = Vec<u32>;
        type ReplyFrame = ();

        const FRAME_BYTES_MAX: usize = 100;
        const UNANSWERED_MAX: usize = 3;

        async fn open(&self, _: ReceiverStream<Vec<u32>>) -> Result<Streaming<()>, Status> {
            pending().await
        }

        fn encode(&self, calls: Vec<(u64, u32)>) -> Vec<u32> {
            calls.into_iter().map(|(_, number)| number).collect()
        }

        fn decode(&self, (): ()) -> Vec<(u64, Result<(), Status>)> {
            Vec::new()
        }

        fn size_of(_: &u32) -> usize {
            1
        }

        fn is_late(number: &u32, _: Instant) -> bool {
            number % 2 == 1
        }
    }

    #[test]
    fn late_calls_get_only_the_room_that_the_others_leave() {
        let (calls, queue) = mpsc::unbounded_channel();
        let multiplexer = Multiplexer::<Numbers> { calls, place: Arc::default() };
        let mut waiting = Waiting { queue, timely: VecDeque::new(), late: VecDeque::new() };
        let mut sender = Sender { frames: mpsc::channel(1).0, pending: HashMap::new(), next_id: 0 };
        let _replies = [1, 3, 5, 2, 4, 6, 8].map(|it| multiplexer.send(it));

        let frames = [(); 3].map(|()| {
            sender.pending.clear();
            sender.next_frame(&Numbers, &mut waiting)
        });

        assert_eq!(frames, [vec![2, 4, 6], vec![8, 5, 3], vec![1]]);
    }

    #[tokio::test]
    async fn replies_that_are_ready_share_a_frame_and_wait_for_no_other() {
        let frames = stream::iter([Ok(vec![0, 1, 2, 3])]).chain(stream::pending());
        let mut replies = serve(frames, start, LIMITS, |_| 1, |replies| replies);
        let mut received = replies.next().await.unwrap().unwrap();
        received.sort_unstable();
        assert_eq!(received, [1, 2, 3]);
        assert!(replies.next().now_or_never().is_none(), "one call is still running");
    }

    #[tokio::test]
    async fn a_frame_takes_no_more_replies_after_its_maximum_size() {
        let limits = ServeLimits { frame_bytes: 4, ..LIMITS };
        let frames = stream::iter([Ok(vec![2, 3, 4, 5, 6])]);
        let replies = serve(frames, start, limits, |_| 2, |replies| replies.len());
        let sizes: Vec<usize> = replies.map(Result::unwrap).collect().await;
        assert_eq!(sizes, [2, 2, 1]);
    }

    #[tokio::test]
    async fn calls_are_completed_after_the_last_frame() {
        let replies = serve(stream::iter([Ok(vec![1])]), start, LIMITS, |_| 1, |replies| replies);
        assert_eq!(replies.map(Result::unwrap).collect::<Vec<_>>().await, [[1]]);
    }

    #[tokio::test]
    async fn an_invalid_frame_ends_the_stream_with_its_error() {
        let too_many = vec![0; FRAME_CALLS_MAX + 1];
        for frame in [Err(Status::out_of_range("calls")), Ok(too_many)] {
            let frames = stream::iter([Ok(vec![0]), frame]);
            let mut replies = serve(frames, start, LIMITS, |_| 1, |replies| replies);
            let error = replies.next().await.unwrap().unwrap_err();
            assert!(error.message().contains("calls"), "{error}");
            assert!(replies.next().await.is_none());
        }
    }

    #[tokio::test]
    async fn calls_complete_although_the_caller_does_not_read_the_replies() {
        let limits = ServeLimits { calls: 2, frame_bytes: 4 };
        let completed = Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let count = completed.clone();
        let start = move |(): ()| {
            let count = count.clone();
            let call = async move { count.fetch_add(1, std::sync::atomic::Ordering::Relaxed) };
            vec![call.boxed()].into_iter()
        };
        let frames = stream::repeat_with(|| Ok(()));
        let unread = serve(frames, start, limits, |_| 1, |replies| replies);
        for _ in 0..1000 {
            yield_now().await;
        }
        // Two frames wait in the stream and its sender, and a third is not full.
        let completed = completed.load(std::sync::atomic::Ordering::Relaxed);
        assert!((4..=12).contains(&completed), "{completed}");
        drop(unread);
    }
}
