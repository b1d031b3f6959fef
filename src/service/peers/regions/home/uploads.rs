//! Lets a client's repeat of a large write take over the call that its last attempt has begun.
//!
//! On a thin link, the write needs longer to reach its home and to come back than a client waits for one attempt. Each
//! repeat would send it again.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt as _, TryFutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tombolo_proto::internal::v1::{ForwardWriteRequest, ForwardWriteResponse};
use tombolo_tasks::Tasks;
use tonic::{Request, Response, Status};

use crate::regions::call::Destination;

/// A smaller write takes at most a second on the thinnest link.
pub(super) const UPLOAD_BYTES_MIN: usize = 8 << 10;
/// A call waits this long for a repeat.
const REPEAT_TIME: Duration = Duration::from_secs(3);
/// No limit of requests counts the calls that wait for a repeat.
const ABANDONED_MAX: usize = 32;

type Call = BoxFuture<'static, Result<Arc<Response<ForwardWriteResponse>>, Status>>;
type Key = (Option<Destination>, ForwardWriteRequest);
type Calls = Mutex<Vec<(Key, WeakShared<Call>)>>;

/// The large writes with a request id that are on their way to their homes.
pub(crate) struct Uploads {
    calls: Arc<Calls>,
    abandoned: Arc<Semaphore>,
}

impl Default for Uploads {
    fn default() -> Self {
        Self { calls: Arc::default(), abandoned: Arc::new(Semaphore::new(ABANDONED_MAX)) }
    }
}

impl Uploads {
    pub(super) const fn begin<'a>(&'a self, tasks: &'a Tasks) -> Upload<'a> {
        Upload { uploads: self, tasks, call: Mutex::new(None) }
    }
}

/// One attempt of a client. If it is dropped unfinished, its last call is kept for a while.
pub(super) struct Upload<'a> {
    uploads: &'a Uploads,
    tasks: &'a Tasks,
    call: Mutex<Option<Shared<Call>>>,
}

impl Upload<'_> {
    /// Keeps the call of an earlier attempt from ending, and returns where it goes.
    pub(super) fn take_over(&self, request: &ForwardWriteRequest) -> Option<Destination> {
        let calls = self.uploads.calls.lock();
        let mut earlier = calls.iter().rev().filter(|((_, other), _)| other == request);
        let (destination, call) = earlier.find_map(|(key, call)| Some((&key.0, usable(call)?)))?;
        *self.call.lock() = Some(call);
        destination.clone()
    }

    /// Calls `send`, unless the same request is on its way to the same node, or has succeeded there.
    pub(super) async fn send<F>(
        &self,
        request: Request<ForwardWriteRequest>,
        send: impl FnOnce(Request<ForwardWriteRequest>) -> F,
    ) -> Result<Response<ForwardWriteResponse>, Status>
    where
        F: Future<Output = Result<Response<ForwardWriteResponse>, Status>> + Send + 'static,
    {
        let key = (request.extensions().get().cloned(), request.get_ref().clone());
        let call = {
            let mut calls = self.uploads.calls.lock();
            calls.retain(|(_, call)| usable(call).is_some());
            let earlier = calls.iter().find(|(other, _)| *other == key);
            earlier.and_then(|(_, call)| call.upgrade()).unwrap_or_else(|| {
                let call = send(request).map_ok(Arc::new).boxed().shared();
                calls.extend(call.downgrade().map(|call| (key, call)));
                call
            })
        };
        *self.call.lock() = Some(call.clone());
        let response = call.await?;
        let (metadata, message) = (response.metadata().clone(), response.get_ref().clone());
        Ok(Response::from_parts(metadata, message, tonic::Extensions::default()))
    }

    /// The client gets a response, so the same request would be a new one.
    pub(super) fn finish(self) {
        let own = self.call.lock().take();
        let is_other = |call: Shared<Call>| own.as_ref().is_none_or(|own| !own.ptr_eq(&call));
        self.uploads.calls.lock().retain(|(_, call)| call.upgrade().is_some_and(is_other));
    }
}

/// A call that is running or has succeeded.
fn usable(call: &WeakShared<Call>) -> Option<Shared<Call>> {
    call.upgrade().filter(|call| call.peek().is_none_or(Result::is_ok))
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let slot = Arc::clone(&self.uploads.abandoned).try_acquire_owned().ok();
        let Some((call, slot)) = self.call.get_mut().take().zip(slot) else { return };
        let calls = Arc::clone(&self.uploads.calls);
        self.tasks.spawn_for_request("forwarded write", async move {
            // Only a call that is polled notices its failure.
            let _ = tokio::time::timeout(
                REPEAT_TIME,
                call.clone().then(|_| std::future::pending::<()>()),
            )
            .await;
            drop((call, slot));
            calls.lock().retain(|(_, call)| usable(call).is_some());
        });
    }
}
