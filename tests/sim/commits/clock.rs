//! Runs futures one at a time, in virtual time. They can only wait for that time.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, Waker},
};

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Times are in milliseconds.
#[derive(Default)]
pub(super) struct Clock {
    now: Cell<u64>,
    /// When the task that has just run continues.
    wake_at: Cell<u64>,
    /// By time, and in order of their arrival.
    tasks: RefCell<BTreeMap<(u64, u64), Task>>,
    arrivals: Cell<u64>,
}

impl Clock {
    pub(super) fn now(&self) -> u64 {
        self.now.get()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.tasks.borrow().is_empty()
    }

    pub(super) fn spawn_after(&self, delay: u64, task: impl Future<Output = ()> + 'static) {
        self.enqueue(self.now() + delay, Box::pin(task));
    }

    pub(super) async fn sleep(&self, duration: u64) {
        self.wake_at.set(self.now() + duration);
        let mut has_slept = false;
        poll_fn(|_| {
            if std::mem::replace(&mut has_slept, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Runs the tasks while `goes_on` holds, and drops the rest.
    pub(super) fn run(&self, goes_on: impl Fn() -> bool) {
        let next = || self.tasks.borrow_mut().pop_first().filter(|_| goes_on());
        while let Some(((time, _), mut task)) = next() {
            self.now.set(time);
            if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                self.enqueue(self.wake_at.get(), task);
            }
        }
        self.tasks.take();
    }

    fn enqueue(&self, time: u64, task: Task) {
        self.arrivals.set(self.arrivals.get() + 1);
        self.tasks.borrow_mut().insert((time, self.arrivals.get()), task);
    }
}
