//! The pauses, passes and failures of workers, on paused time.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, advance, timeout},
};
use tokio_util::sync::CancellationToken;
use tombolo_tasks::{Failure, TaskReport, Tasks, Worker};
use tracing::{
    Event, Level, Metadata, Subscriber,
    span::{Attributes, Id, Record},
};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// The levels of the lines that the default filter lets pass.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<Level>>>);

impl Log {
    fn take(&self) -> Vec<Level> {
        std::mem::take(&mut self.0.lock().expect("no panic"))
    }
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }
    fn event(&self, event: &Event<'_>) {
        self.0.lock().expect("no panic").push(*event.metadata().level());
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

fn broken() -> Result<(), Failure> {
    Err(Failure::new("broken"))
}

fn report(tasks: &Tasks) -> TaskReport {
    tasks.reports().remove(0)
}

/// The length of the next pause; `None` if it does not end.
async fn pause(worker: &mut Worker) -> Option<Duration> {
    let start = Instant::now();
    timeout(HOUR, worker.next_pass()).await.ok().flatten().map(|_| start.elapsed())
}

/// Makes passes in which the step `save` has this result.
async fn save(worker: &mut Worker, passes: usize, result: Result<(), Failure>) {
    for _ in 0..passes {
        worker.next_pass().await.expect("no shutdown").check("save", result.clone());
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_lasts_for_the_interval_unless_its_pass_chooses_another() {
    let tasks = Tasks::default();
    let mut worker = tasks.worker("task").every(SECOND);
    assert_eq!(pause(&mut worker).await, Some(Duration::ZERO));
    assert_eq!(pause(&mut worker).await, Some(SECOND));
    worker.begin_pass().pause_for(5 * SECOND);
    assert_eq!(pause(&mut worker).await, Some(5 * SECOND));
    assert_eq!(pause(&mut worker).await, Some(SECOND));

    let mut late = tasks.worker("task").after(2 * SECOND);
    assert_eq!(pause(&mut late).await, Some(2 * SECOND));
    assert_eq!(pause(&mut late).await, None);
}

#[tokio::test(start_paused = true)]
async fn changes_since_the_start_of_a_pass_cause_one_more() {
    let (number, text) = (watch::Sender::new(0), watch::Sender::new(""));
    let worker = Tasks::default().worker("task");
    let mut worker = worker.waking_on(number.subscribe()).waking_on(text.subscribe());
    let pass = worker.next_pass().await;
    number.send_replace(1);
    text.send_replace("new");
    drop(pass);
    assert_eq!(pause(&mut worker).await, Some(Duration::ZERO));
    assert_eq!(pause(&mut worker).await, None);

    drop(number);
    assert_eq!(pause(&mut worker).await, None, "a closed channel is no change");
    text.send_replace("newer");
    assert_eq!(pause(&mut worker).await, Some(Duration::ZERO));
    let wake = Notify::new();
    wake.notify_one();
    assert!(timeout(HOUR, worker.next_pass_or(wake.notified())).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_the_loop_and_hides_the_errors_that_it_causes() {
    let (tasks, stop) = (Tasks::default(), CancellationToken::new());
    let mut worker = tasks.worker("task").every(Duration::ZERO).until(stop.clone());
    let pass = worker.next_pass().await.unwrap();
    stop.cancel();
    assert_eq!(pass.check("save", broken()), None);
    drop(pass);
    assert!(worker.next_pass().await.is_none());
    assert_eq!(report(&tasks).last_error, None);
}

#[tokio::test(start_paused = true)]
async fn a_step_that_keeps_failing_is_logged_twice_and_reported_until_it_recovers() {
    let (tasks, log) = (Tasks::default(), Log::default());
    let _logging = tracing::subscriber::set_default(log.clone());
    let mut worker = tasks.worker("task").every(SECOND);
    save(&mut worker, 10, broken()).await;
    assert_eq!((report(&tasks).failing, log.take()), (None, vec![Level::WARN]));
    save(&mut worker, 51, broken()).await;
    assert_eq!((report(&tasks).failing, log.take()), (Some(60 * SECOND), vec![Level::WARN]));

    save(&mut worker, 2, Ok(())).await;
    let TaskReport { failing, last_error, .. } = report(&tasks);
    assert_eq!((failing, log.take()), (None, vec![Level::INFO]));
    assert_eq!(last_error, Some(("cannot save: broken".to_owned(), 2 * SECOND)));
}

#[tokio::test(start_paused = true)]
async fn rare_interrupted_and_expected_failures_are_no_problem() {
    let tasks = Tasks::default();
    let mut worker = tasks.worker("task").every(HOUR);
    for _ in 0..3 {
        save(&mut worker, 2, broken()).await;
        assert_eq!(report(&tasks).failing, None);
        // As after a lost leadership.
        drop(worker.next_pass().await);
    }
    save(&mut worker, 9, Err(Failure::new("no leader").expected_if(true))).await;
    let TaskReport { failing, last_error, .. } = report(&tasks);
    assert_eq!((failing, last_error.unwrap().0.as_str()), (None, "cannot save: no leader"));
}

#[tokio::test(start_paused = true)]
async fn steps_and_shards_fail_separately() {
    let tasks = Tasks::default();
    let mut worker = tasks.worker("task").every(10 * SECOND);
    for number in 0..6 {
        let pass = worker.next_pass().await.unwrap();
        pass.check_in(number % 2, "save", broken());
        pass.check(["read", "write"][number % 2], broken());
        assert_eq!(report(&tasks).failing, None);
    }
    for _ in 0..3 {
        let pass = worker.next_pass().await.unwrap();
        pass.check_in(7, "save", broken());
        assert_eq!(pass.check_in(8, "save", Ok::<_, Failure>(1)), Some(1));
        pass.check("read", Err::<(), _>(Failure::new("no leader").expected_if(true)));
    }
    assert_eq!(report(&tasks).last_error.unwrap().0, "cannot save in shard 7: broken");

    worker.begin_pass().set_partial();
    assert_eq!((report(&tasks).failing, tasks.passes("task")), (Some(20 * SECOND), Some(9)));
    drop(worker);
    assert_eq!(report(&tasks).failing, None, "as after the move of a replica");
}

#[tokio::test(start_paused = true)]
async fn a_report_shows_a_pass_that_hangs() {
    let tasks = Tasks::default();
    let mut worker = tasks.worker("task");
    assert_eq!((report(&tasks).last_pass, report(&tasks).running), (None, None));
    drop(worker.begin_pass());
    advance(SECOND).await;
    let _pass = worker.begin_pass();
    advance(HOUR).await;
    let TaskReport { last_pass, running, .. } = report(&tasks);
    assert_eq!((last_pass, running), (Some(HOUR + SECOND), Some(HOUR)));
}

#[test]
fn an_error_is_cut_to_a_limit() {
    let tasks = Tasks::default();
    let error = io::Error::other("€".repeat(1000));
    tasks.worker("task").begin_pass().check("save", Err::<(), _>(error));
    assert_eq!(report(&tasks).last_error.unwrap().0, format!("cannot save: {}", "€".repeat(166)));
}

#[test]
fn a_pass_counts_when_every_loop_has_begun_and_ended_one() {
    let tasks = Tasks::default();
    assert_eq!(tasks.passes("cleanup"), None);
    let (mut fast, mut slow) = (tasks.worker("cleanup"), tasks.worker("cleanup"));
    drop(fast.begin_pass());
    let early = fast.begin_pass();
    assert_eq!(tasks.passes("cleanup"), Some(0));
    drop(slow.begin_pass());
    assert_eq!(tasks.passes("cleanup"), Some(1));
    drop((early, slow.begin_pass()));
    assert_eq!(tasks.passes("cleanup"), Some(1));
    drop(fast.begin_pass());
    assert_eq!(tasks.passes("cleanup"), Some(2));
    drop((slow, fast.begin_pass()));
    assert_eq!(tasks.passes("cleanup"), Some(3), "a loop that has ended does not count");
}
