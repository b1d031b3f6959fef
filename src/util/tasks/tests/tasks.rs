//! Failures and groups.

use std::{
    future::pending,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
};

use tombolo_tasks::{Tasks, blocking, try_blocking};

fn bug(number: u32) {
    panic!("bug {number}");
}

#[tokio::test]
async fn the_first_panic_in_any_group_is_the_failure_of_its_node_only() {
    let (tasks, other) = (Tasks::default(), Tasks::default());
    assert_eq!(tasks.spawn("sum", async { 1 + 1 }).await.unwrap(), Some(2));
    assert_eq!(tasks.failure(), None);
    assert_eq!(tasks.group().group().spawn("first", async { bug(1) }).await.unwrap(), None);
    tasks.spawn("second", async { bug(2) }).await.unwrap();
    assert_eq!(tasks.failed().await, "the task `first` panicked: bug 1");
    assert_eq!(other.failure(), None);
}

#[tokio::test]
async fn a_panic_in_a_request_is_no_failure() {
    let tasks = Tasks::default();
    assert_eq!(tasks.spawn_for_request("scan", blocking(|| bug(1))).await.unwrap(), None);
    assert_eq!(try_blocking(|| bug(2)).await.unwrap_err().to_string(), "panicked: bug 2");
    assert_eq!(tasks.failure(), None);
}

#[tokio::test]
async fn a_panic_in_a_blocking_call_of_a_task_is_a_failure() {
    let tasks = Tasks::default();
    tasks.spawn("disk", blocking(|| bug(1)));
    assert_eq!(tasks.failed().await, "the task `disk` panicked: bug 1");
}

#[test]
fn a_part_reports_the_panic_of_its_thread_to_an_earlier_or_later_owner() {
    let (part, earlier, later) = (Tasks::default(), Tasks::default(), Tasks::default());
    part.report_to(&earlier);
    part.spawn_thread("writer", || bug(1)).unwrap().join().unwrap();
    part.report_to(&later);
    for owner in [earlier, later] {
        assert_eq!(owner.failure().unwrap(), "the task `writer` panicked: bug 1");
    }
}

#[tokio::test]
async fn aborting_ends_the_tasks_of_a_group_and_of_those_within_it() {
    let (tasks, owned) = (Tasks::default(), Arc::new(()));
    let (first, second) = (tasks.group(), tasks.group());
    for group in [&tasks, &first, &second] {
        let owned = Arc::clone(&owned);
        group.spawn("endless", async move {
            pending::<()>().await;
            drop(owned);
        });
    }
    first.abort();
    first.wait().await;
    assert_eq!(Arc::strong_count(&owned), 3);
    tasks.abort();
    tasks.wait().await;
    assert_eq!(Arc::strong_count(&owned), 1);
    assert_eq!(second.spawn("late", async {}).await.unwrap(), None);
    assert_eq!(tasks.failure(), None);
}

#[test]
fn a_blocking_call_that_a_stopping_runtime_cancels_does_not_panic() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let handle = runtime.handle().clone();
    drop(runtime);
    let _context = handle.enter();
    let call = pin!(blocking(|| 1));
    assert!(call.poll(&mut Context::from_waker(Waker::noop())).is_pending());
}
