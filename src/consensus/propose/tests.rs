use std::time::Duration;

use openraft::errors::ForwardToLeader;
use openraft::raft::ClientWriteResponse;
use openraft::raft::responder::Responder;
use tombolo_core::codec::DecodeError;

use super::pace::{ROUND_MAX, WAIT_MAX};
use super::queue::{ENTRY_BYTES_MAX, IN_FLIGHT_MAX, QUEUE_BYTES_MAX};
use super::*;
use crate::types::{Outcomes, log_id};

/// Submitted entries that are not completed yet.
type Log = Arc<Mutex<Vec<(Bytes, WriteResponder)>>>;

struct FakeCore(Log);

impl Proposer for FakeCore {
    fn write(&self, command: Command, responder: WriteResponder) -> Submission {
        self.0.lock().push((command.0, responder));
        Box::pin(async { Ok(()) })
    }
}

struct DeadCore;

impl Proposer for DeadCore {
    fn write(&self, _: Command, responder: WriteResponder) -> Submission {
        drop(responder);
        Box::pin(async { Err(()) })
    }
}

fn node() -> Batcher {
    let batcher = Batcher::new(Tasks::default());
    tokio::spawn(batcher.clone().run());
    batcher
}

fn group(node: &Batcher) -> (Arc<Proposals>, Log) {
    let log = Log::default();
    (Arc::new(node.add(Arc::new(FakeCore(log.clone())), 8 << 20)), log)
}

fn batcher() -> (Arc<Proposals>, Log) {
    group(&node())
}

/// A no-op command, tagged with `number`.
fn command(number: u64) -> Bytes {
    let request = tombolo_core::RequestId { client: number, number };
    tombolo_core::Command::RemoveRequestResults(vec![request]).to_bytes()
}

fn count(entry: &Bytes) -> Result<usize, DecodeError> {
    tombolo_core::decode_batch(entry.clone()).map(|batch| batch.commands.len())
}

fn complete(log: &Log, index: u64) -> usize {
    let (entry, responder) = log.lock().remove(0);
    let commands = count(&entry).unwrap();
    responder.on_complete(Ok(ClientWriteResponse {
        log_id: log_id(1, 1, index),
        data: Outcomes(vec![Outcome::Done; commands], None),
        membership: None,
    }));
    commands
}

fn spawn(batcher: &Arc<Proposals>, number: u64) -> tokio::task::JoinHandle<Answer> {
    let batcher = batcher.clone();
    tokio::spawn(async move { batcher.propose(command(number)).await })
}

/// Runs all spawned tasks until they are idle, and no timer is left.
async fn run_until_idle() {
    tokio::time::sleep(2 * ROUND_MAX).await;
}

/// Runs all spawned tasks as far as they get without time passing.
async fn run_without_time() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn queued_commands_share_the_next_entry_and_get_their_own_outcomes() {
    let (batcher, log) = batcher();
    let mut callers: Vec<_> = vec![spawn(&batcher, 0)];
    run_until_idle().await;
    callers.push(spawn(&batcher, 1));
    run_until_idle().await;
    callers.extend((2..10).map(|number| spawn(&batcher, number)));
    run_until_idle().await;
    assert_eq!(log.lock().len(), IN_FLIGHT_MAX);
    assert_eq!(batcher.queued(), 8);

    let mut sizes = vec![complete(&log, 0), complete(&log, 1)];
    run_until_idle().await;
    sizes.push(complete(&log, 2));

    assert_eq!(sizes, [1, 1, 8]);
    for caller in callers {
        assert_eq!(caller.await.unwrap().unwrap().outcome, Outcome::Done);
    }
}

#[tokio::test(start_paused = true)]
async fn cancelling_a_call_removes_its_command_only_while_it_is_queued() {
    let (batcher, log) = batcher();
    let mut callers = Vec::new();
    for number in 0..4 {
        callers.push(spawn(&batcher, number));
        run_until_idle().await;
    }

    for caller in &callers[..3] {
        caller.abort();
    }
    run_until_idle().await;
    assert_eq!(log.lock().len(), IN_FLIGHT_MAX, "proposed commands are not removed");
    complete(&log, 0);
    complete(&log, 1);
    run_until_idle().await;

    assert_eq!(count(&log.lock()[0].0), Ok(1), "only the command of the remaining caller");
    assert_eq!((batcher.queued(), batcher.dropped()), (0, 1));
}

/// A group whose entries in flight are not completed yet.
async fn busy_batcher() -> (Arc<Proposals>, Log) {
    let (batcher, log) = batcher();
    for _ in 0..IN_FLIGHT_MAX {
        spawn(&batcher, 0);
        run_until_idle().await;
    }
    (batcher, log)
}

#[tokio::test(start_paused = true)]
async fn abandoned_commands_do_not_fill_the_queue_of_a_stalled_group() {
    let (batcher, _log) = busy_batcher().await;
    let large = Bytes::from(vec![0; QUEUE_BYTES_MAX / 4]);
    for _ in 0..10 {
        assert_eq!(batcher.propose(large.clone()).now_or_never(), None);
    }
    assert_eq!((batcher.queued(), batcher.dropped()), (1, 9));
}

#[tokio::test(start_paused = true)]
async fn a_command_that_arrives_late_is_not_proposed() {
    let (batcher, log) = batcher();
    let late = || batcher.propose_by(command(1), Some(Instant::now())).now_or_never();
    assert_eq!(late(), Some(Err(ProposeError::Overloaded)));
    assert_eq!((log.lock().len(), batcher.dropped()), (0, 1));

    batcher.reject(ProposeError::NotLeader { leader: None });
    assert_eq!(late(), Some(Err(ProposeError::NotLeader { leader: None })));
}

#[tokio::test(start_paused = true)]
async fn a_late_command_is_refused_only_if_it_has_a_time_and_others_fill_its_entry() {
    for (has_time, backlog, is_refused) in
        [(true, 1, false), (false, 600, false), (true, 600, true)]
    {
        let (batcher, log) = busy_batcher().await;
        let start_by = has_time.then(|| Instant::now() + ROUND_MAX);
        let mut late = pin!(batcher.propose_by(command(1), start_by));
        assert_eq!(late.as_mut().now_or_never(), None);
        (0..backlog).for_each(|_| drop(spawn(&batcher, 2)));
        run_until_idle().await;
        complete(&log, 0);
        run_until_idle().await;

        let entry = tombolo_core::decode_batch(log.lock()[1].0.clone()).unwrap();
        assert_eq!(entry.commands.iter().any(|it| it.to_bytes() == command(1)), !is_refused);
        assert_eq!(late.now_or_never(), is_refused.then_some(Err(ProposeError::Overloaded)));
        assert_eq!(batcher.dropped(), u64::from(is_refused));
    }
}

#[tokio::test(start_paused = true)]
async fn the_sizes_of_entries_and_of_the_queue_are_bounded() {
    let (batcher, log) = batcher();
    let big = || Bytes::from(vec![0u8; ENTRY_BYTES_MAX / 2 + 1]);
    let mut callers = Vec::new();
    let room = QUEUE_BYTES_MAX / big().len();
    for _ in 0..IN_FLIGHT_MAX + room {
        let batcher = batcher.clone();
        callers.push(tokio::spawn(async move { batcher.propose(big()).await }));
        run_until_idle().await;
    }

    assert_eq!(batcher.propose(big()).await, Err(ProposeError::Overloaded));
    let too_large = Bytes::from(vec![0u8; 8 << 20]);
    assert!(matches!(batcher.propose(too_large).await, Err(ProposeError::TooLarge { .. })));
    let first = log.lock().remove(0);
    drop(first);
    run_until_idle().await;
    assert_eq!(log.lock().len(), IN_FLIGHT_MAX);
    assert!(log.lock()[1].0.len() < ENTRY_BYTES_MAX);
}

#[tokio::test(start_paused = true)]
async fn callers_get_an_error_if_the_core_has_stopped() {
    let batcher = node().add(Arc::new(DeadCore), 8 << 20);
    let answer = tokio::time::timeout(Duration::from_secs(5), batcher.propose(command(1))).await;
    assert!(matches!(answer, Ok(Err(ProposeError::Unknown { .. }))));

    batcher.stop();
    assert_eq!(batcher.propose(command(2)).await, Err(ProposeError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn rejecting_proposals_fails_queued_commands_but_not_those_in_flight() {
    let (batcher, log) = batcher();
    let mut callers: Vec<_> = Vec::new();
    for number in 0..4 {
        callers.push(spawn(&batcher, number));
        run_until_idle().await;
    }
    let not_leader = Err(ProposeError::NotLeader { leader: None });

    batcher.reject(ProposeError::NotLeader { leader: None });

    for queued in callers.split_off(IN_FLIGHT_MAX) {
        assert_eq!(queued.await.unwrap(), not_leader);
    }
    assert_eq!(batcher.propose(command(9)).await, not_leader);
    complete(&log, 0);
    assert!(callers.remove(0).await.unwrap().is_ok(), "a proposed command can still be committed");

    batcher.accept();
    let later = spawn(&batcher, 10);
    run_until_idle().await;
    complete(&log, 1);
    complete(&log, 2);
    assert!(later.await.unwrap().is_ok());

    batcher.stop();
    batcher.reject(ProposeError::NotLeader { leader: None });
    batcher.accept();
    assert_eq!(
        batcher.propose(command(11)).await,
        Err(ProposeError::Stopped),
        "stopping is permanent"
    );
}

#[tokio::test(start_paused = true)]
async fn after_a_loss_of_leadership_only_proposed_commands_have_an_unknown_outcome() {
    let (batcher, log) = batcher();
    let first = spawn(&batcher, 1);
    run_until_idle().await;
    let second = spawn(&batcher, 2);
    run_until_idle().await;

    let (_, responder) = log.lock().remove(0);
    responder.on_complete(Err(ClientWriteError::ForwardToLeader(ForwardToLeader::empty())));
    let (_, responder) = log.lock().remove(0);
    responder.on_complete(Err(ClientWriteError::LogEntryDiscarded(ForwardToLeader::empty())));

    assert_eq!(first.await.unwrap(), Err(ProposeError::NotLeader { leader: None }));
    assert!(matches!(second.await.unwrap(), Err(ProposeError::Unknown { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_lone_caller_never_waits() {
    let node = node();
    let groups = [group(&node), group(&node)];
    let begun = Instant::now();
    for number in 0..6 {
        let (group, log) = &groups[usize::from(number % 3 == 0)];
        let mut proposed = pin!(group.propose(command(number)));
        assert!(proposed.as_mut().now_or_never().is_none());
        assert_eq!(complete(log, number), 1, "the caller has submitted it");
        assert!(proposed.await.is_ok());
    }
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_round_submits_all_groups_when_most_callers_are_back_or_after_a_short_time() {
    let node = node();
    let [(a, log_a), (b, log_b)] = [group(&node), group(&node)];
    let call = async |on_a: u64, on_b: u64| {
        (0..on_a).for_each(|number| drop(spawn(&a, number)));
        (0..on_b).for_each(|number| drop(spawn(&b, number)));
        run_without_time().await;
        (log_a.lock().len(), log_b.lock().len())
    };
    assert_eq!(call(6, 4).await, (1, 0), "only the first command goes at once");
    assert_eq!(complete(&log_a, 1), 1);
    assert_eq!(call(0, 0).await, (1, 1));
    assert_eq!((complete(&log_a, 2), complete(&log_b, 1)), (5, 4));

    assert_eq!(call(3, 2).await, (0, 0), "five of nine are back");
    assert_eq!(call(1, 0).await, (1, 1));
    assert_eq!((complete(&log_a, 3), complete(&log_b, 2)), (4, 2));

    assert_eq!(call(1, 0).await, (0, 0));
    tokio::time::advance(WAIT_MAX).await;
    assert_eq!(call(0, 0).await, (1, 0));
    complete(&log_a, 4);
    assert_eq!(call(0, 1).await, (0, 1), "the caller is alone now");
}

#[tokio::test(start_paused = true)]
async fn a_group_without_a_majority_delays_the_others_only_briefly() {
    let node = node();
    let [(stuck, _never_completed), (other, log)] = [group(&node), group(&node)];
    for round in 0..IN_FLIGHT_MAX as u64 + 2 {
        (0..50).for_each(|number| drop(spawn(&stuck, number)));
        run_until_idle().await;
        spawn(&other, round);
        run_without_time().await;
        assert_eq!(complete(&log, round), 1);
    }

    let (stuck, _never_completed) = group(&node);
    spawn(&stuck, 0);
    spawn(&other, 0);
    run_without_time().await;
    assert!(log.lock().is_empty());
    tokio::time::advance(ROUND_MAX).await;
    run_without_time().await;
    assert_eq!(complete(&log, 9), 1);
}

/// A core that accepts entries only when it is released.
struct BusyCore(Log, Arc<tokio::sync::Semaphore>);

impl Proposer for BusyCore {
    fn write(&self, command: Command, responder: WriteResponder) -> Submission {
        let (log, released) = (self.0.clone(), self.1.clone());
        Box::pin(async move {
            released.acquire().await.unwrap().forget();
            log.lock().push((command.0, responder));
            Ok(())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_core_that_is_busy_keeps_the_order_of_its_commands_and_blocks_no_other_group() {
    let (node, log, released) = (node(), Log::default(), Arc::new(tokio::sync::Semaphore::new(0)));
    let busy = Arc::new(node.add(Arc::new(BusyCore(log.clone(), released.clone())), 8 << 20));
    let (other, other_log) = group(&node);
    for number in 0..3 {
        spawn(&busy, number);
        run_until_idle().await;
    }
    spawn(&other, 0);
    run_until_idle().await;
    assert_eq!((busy.queued(), complete(&other_log, 1)), (2, 1));

    released.add_permits(2);
    run_until_idle().await;
    let decode = |entry: &Bytes| tombolo_core::decode_batch(entry.clone()).unwrap().commands;
    let logged: Vec<_> = log.lock().iter().flat_map(|(entry, _)| decode(entry)).collect();
    assert!(logged.iter().map(tombolo_core::Command::to_bytes).eq((0..3).map(command)));
}

#[tokio::test(start_paused = true)]
async fn the_queue_of_a_closed_group_is_reused_when_its_last_entry_has_ended() {
    let node = node();
    let (closed, log) = group(&node);
    assert!(closed.propose(command(1)).now_or_never().is_none());
    drop(closed);
    assert_eq!(Arc::strong_count(&log), 1, "the batcher keeps the core");
    let (early, _) = group(&node);
    complete(&log, 1);
    let (late, log) = group(&node);
    assert_eq!((early.queue, late.queue), (1, 0));

    let answer = spawn(&late, 2);
    run_until_idle().await;
    complete(&log, 7);
    assert_eq!(answer.await.unwrap().unwrap().log_id.index, 7);
}
