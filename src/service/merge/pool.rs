//! The compiled functions of a node, and the threads on which they run.

use std::{
    num::NonZero,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout_at};
use tombolo_core::policy::AttachmentId;
use tombolo_merge::{Function, InvalidModule, Output};
use tombolo_proto::v1::{self as pb, MergeErrorReason};

use super::{Conflict, MergeMetrics, Patience, encode_error, failure};

/// Beyond this, the module that was used least recently is dropped.
const MODULES_MAX: usize = 64;

pub(crate) struct Pool {
    /// The most recently used is last.
    modules: Mutex<Vec<Arc<Module>>>,
    threads: Arc<Semaphore>,
    /// Half of the threads, so that a slow function leaves room for others.
    threads_per_module: usize,
    metrics: MergeMetrics,
}

pub(super) struct Module {
    id: AttachmentId,
    source: Bytes,
    /// Compiled by the first call.
    function: OnceLock<Result<Function, InvalidModule>>,
    threads: Arc<Semaphore>,
}

impl Default for Pool {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let threads_per_module = (cores / 4).clamp(1, 4);
        Self {
            modules: Mutex::default(),
            threads: Arc::new(Semaphore::new(2 * threads_per_module)),
            threads_per_module,
            metrics: MergeMetrics::default(),
        }
    }
}

impl Pool {
    pub(super) fn metrics(&self) -> &MergeMetrics {
        &self.metrics
    }

    pub(super) fn cached(&self, id: &AttachmentId) -> Option<Arc<Module>> {
        let mut modules = self.modules.lock();
        let index = modules.iter().rposition(|it| it.id == *id)?;
        modules[index..].rotate_left(1);
        modules.last().cloned()
    }

    pub(super) fn insert(&self, source: Bytes) -> Arc<Module> {
        let id = AttachmentId::of(&source);
        let mut modules = self.modules.lock();
        if let Some(known) = modules.iter().find(|it| it.id == id) {
            return Arc::clone(known);
        }
        if modules.len() == MODULES_MAX {
            modules.remove(0);
        }
        let threads = Arc::new(Semaphore::new(self.threads_per_module));
        let module = Arc::new(Module { id, source, function: OnceLock::new(), threads });
        modules.push(Arc::clone(&module));
        module
    }

    pub(super) async fn call(
        &self,
        module: &Arc<Module>,
        conflict: &Conflict,
        patience: Patience,
    ) -> Result<Output, pb::MergeError> {
        let Conflict { key, inputs, .. } = conflict.clone();
        match self.run(module, patience, move |function| function.call(&key, &inputs)).await? {
            Ok(call) => call.result.map_err(encode_error),
            Err(invalid) => Err(failure(MergeErrorReason::Trap, invalid.to_string())),
        }
    }

    /// Compiles a module if necessary, and calls `work` with it, when a thread is free.
    ///
    /// Cancellation safe: work that has begun keeps its thread until it ends.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        module: &Arc<Module>,
        patience: Patience,
        work: impl FnOnce(&Function) -> T + Send + 'static,
    ) -> Result<Result<T, InvalidModule>, pb::MergeError> {
        let busy =
            || failure(MergeErrorReason::Unavailable, "this node is busy with merge functions");
        let turn = async {
            let own = Arc::clone(&module.threads).acquire_owned().await.ok()?;
            Some((own, Arc::clone(&self.threads).acquire_owned().await.ok()?))
        };
        let permits = timeout_at(patience.start_by, turn).await.ok().flatten().ok_or_else(busy)?;
        let module = Arc::clone(module);
        let task = tokio::task::spawn_blocking(move || {
            let _permits = permits;
            let function = module.function.get_or_init(|| Function::compile(&module.source));
            function.as_ref().map(work).map_err(Clone::clone)
        });
        let ended = timeout_at(patience.end_by, task).await.map_err(|_| busy())?;
        // A bug of the interpreter, which the node has logged, affects only this call.
        ended.map_err(|_| failure(MergeErrorReason::Trap, "the interpreter has failed"))
    }
}
