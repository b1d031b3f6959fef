//! Catches panics, and carries them from a blocking thread to its caller.

use std::{
    any::Any,
    fmt,
    future::{pending, poll_fn},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    task::Poll,
};

/// A panic that was caught.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Panic {
    message: String,
}

impl Panic {
    fn of(payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref::<&str>().copied();
        let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        Self { message: text.unwrap_or("no message").to_owned() }
    }
}

impl fmt::Display for Panic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "panicked: {}", self.message)
    }
}

impl std::error::Error for Panic {}

pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| Panic::of(&*payload))
}

/// Boxed, so that the code around a task is compiled once for each result, and not for each task.
pub(crate) type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub(crate) fn catch_in_task<T>(mut task: Task<T>) -> impl Future<Output = Result<T, Panic>> {
    poll_fn(move |context| match catch(|| task.as_mut().poll(context)) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
}

/// Starts `work` at once on a thread that may block. It continues if the future is dropped.
///
/// # Panics
/// If `work` does.
pub fn blocking<T, F>(work: F) -> impl Future<Output = T> + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let result = try_blocking(work);
    async { result.await.unwrap_or_else(|panic| resume_unwind(Box::new(panic.message))) }
}

/// Like [`blocking`], but returns a panic as an error.
pub fn try_blocking<T, F>(work: F) -> impl Future<Output = Result<T, Panic>> + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let thread = tokio::task::spawn_blocking(move || catch(work));
    async {
        match thread.await {
            Ok(result) => result,
            // Only a runtime that shuts down cancels the work, and it drops the caller next.
            Err(_) => pending().await,
        }
    }
}
