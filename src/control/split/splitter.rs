//! One node's part in the split of one shard: it chooses the next step, and reports its progress.

use std::{future::pending, time::Duration};

use futures::future::OptionFuture;
use tokio::time::Instant;
use tombolo_consensus::Consensus;
use tombolo_core::ShardId;
use tombolo_shard::{Shard, Shards};
use tombolo_tasks::{Failure, blocking};

use super::{
    ShardSplit, SplitPhase, SplitStep, Splits,
    children::Children,
    prepare::{Copier, abandon},
    seal::{awaited_flush, is_seal_near, seal},
    stopwatch::Stopwatch,
    wait::Wait,
};

/// The time until a step that had to wait is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The same after a refusal or a failure, which may cost a log entry each time.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// Shorter waits are not logged.
const LOGGED_WAIT_MIN: Duration = Duration::from_secs(2);

/// When the next step is due.
enum Next {
    After(Duration),
    /// When the roster or the replica changes.
    Idle,
    Never,
}

pub(crate) struct Splitter<'a> {
    splits: &'a Splits,
    shards: &'a Shards,
    id: ShardId,
    children: Children<'a>,
    copier: Copier,
    phase: SplitPhase,
    is_flushed: bool,
    /// How long this leader has waited only for flushes.
    flush_wait: Stopwatch,
    /// The present reason to wait, and since when, until it is logged.
    wait: Option<(String, Option<Instant>)>,
}

impl<'a> Splitter<'a> {
    pub(crate) fn new(
        splits: &'a Splits,
        consensus: &'a Consensus,
        id: ShardId,
        children: [ShardId; 2],
    ) -> Self {
        let shards = &splits.shards;
        let children = Children { shards, consensus, ids: children };
        Self {
            splits,
            shards,
            id,
            children,
            copier: Copier::default(),
            phase: SplitPhase::Queued,
            is_flushed: false,
            flush_wait: Stopwatch::default(),
            wait: None,
        }
    }

    /// Returns when the shard has split, and this node has started the children, or will not build them.
    /// Until then, nothing else may open them. Cancellation safe.
    pub(crate) async fn run(mut self) {
        let shards = self.shards;
        let mut worker =
            shards.tasks().worker("split steps").waking_on(shards.watch_located_nodes());
        let (mut replicas, mut unsealed, mut is_idle) = (shards.watch_replicas(), None, false);
        loop {
            // Cancellation safe: both branches only wait. `shards` has the sender.
            let change = async {
                tokio::select! {
                    Some(()) = OptionFuture::from(unsealed.as_ref().map(Shard::sealed)) => {}
                    _ = replicas.changed(), if is_idle => {}
                    else => pending().await,
                }
            };
            let Some(mut pass) = worker.next_pass_or(change).await else { return };
            let shard = shards.replica(self.id).ok();
            unsealed = shard.clone().filter(|it| !it.is_sealed());
            let next = self.step(shard.as_ref()).await;
            self.report(shard.as_ref(), &next);
            is_idle = matches!(next, Ok(Next::Idle));
            match next {
                Ok(Next::Never) => return,
                Ok(Next::Idle) => {}
                Ok(Next::After(pause)) => pass.pause_for(pause),
                Err(Wait::Refused(_) | Wait::Failed(_)) => pass.pause_for(FAILURE_PAUSE),
                Err(Wait::Broken(problem)) => {
                    pass.fail_in(self.id, "advance the split", &Failure::new(problem));
                    pass.pause_for(FAILURE_PAUSE);
                }
                Err(_) => pass.pause_for(RETRY_PAUSE),
            }
        }
    }

    async fn step(&mut self, shard: Option<&Shard>) -> Result<Next, Wait> {
        self.is_flushed = false;
        let is_replaced = self.shards.roster().has_replaced(self.id);
        let rest = if is_replaced { Next::Never } else { Next::Idle };
        let Some(shard) = shard else { return Ok(rest) };
        // A late node gets the children by snapshot, because their logs may no longer begin at the seal.
        if shard.is_sealed() && (!is_replaced || is_copied(shard)) {
            shard.reveal_splits();
            return self.finish(shard).await;
        }
        if self.has_turn() {
            return self.prepare(shard).await;
        }
        if !self.shards.topology().splits.must_split(self.id) {
            // The copy of a cancelled split does not count as abandoned.
            self.copier = Copier::default();
            shard.peers().splits.forget_prepared();
        }
        abandon(shard).await.map(|()| rest)
    }

    /// Whether this is the first of this node's shards that must split.
    fn has_turn(&self) -> bool {
        let roster = self.shards.roster();
        self.splits.age_of_decision();
        let own = self.shards.topology().node;
        let hosted = roster.to_split().filter(|&id| roster.hosts(id).contains(&own));
        // So that a test can let another region seal all shards first.
        let turns = if self.splits.suspends(SplitStep::Seal) { usize::MAX } else { 1 };
        hosted.take(turns).any(|id| id == self.id) && self.children.unbuilt().len() == 2
    }

    async fn prepare(&mut self, shard: &Shard) -> Result<Next, Wait> {
        self.splits.begin(SplitStep::Prepare)?;
        if !shard.has_data() {
            return Err(Wait::NoData);
        }
        if let Some(pause) = self.copier.step(self.shards, shard).await? {
            return Ok(Next::After(pause));
        }
        // Cancellation safe: the flush continues. That of the children then ends its pauses.
        tokio::select! {
            biased;
            () = shard.sealed() => return Ok(Next::After(Duration::ZERO)),
            flushed = self.flush_if_near(shard) => flushed?,
        }
        if shard.is_leader() {
            let awaited = awaited_flush(self.splits, shard, self.is_flushed, self.flush_wait.total);
            seal(self.splits, shard, &self.copier.rules, awaited).await?;
        }
        Ok(Next::After(RETRY_PAUSE))
    }

    async fn flush_if_near(&mut self, shard: &Shard) -> Result<(), Wait> {
        self.splits.begin(SplitStep::Flush)?;
        let (store, is_near) = (shard.store().clone(), is_seal_near(self.splits, shard));
        let flush = move || match is_near {
            true => store.flush_ahead(),
            false => Ok(store.store().has_little_to_flush()),
        };
        self.is_flushed = blocking(flush).await?;
        Ok(())
    }

    async fn finish(&mut self, shard: &Shard) -> Result<Next, Wait> {
        if !self.children.unbuilt().is_empty()
            && shard.store().can_build_children()
            && let Some(members) = self.children.members(shard)?
        {
            self.splits.begin(SplitStep::BuildChildren)?;
            if !is_copied(shard)
                && let Some(pause) = self.copier.step(self.shards, shard).await?
            {
                return Ok(Next::After(pause));
            }
            self.children.build(shard, members).await?;
        }
        abandon(shard).await?;
        self.splits.begin(SplitStep::StartChildren)?;
        self.children.start(shard).await.map(|()| Next::Never)
    }

    fn report(&mut self, shard: Option<&Shard>, next: &Result<Next, Wait>) {
        let (node, is_idle) =
            (self.shards.topology().node, matches!(next, Ok(Next::Idle | Next::Never)));
        if let Some(shard) = shard.filter(|it| !it.is_leader() || !is_copied(it)) {
            shard.set_prepared(false);
            self.flush_wait = Stopwatch::default();
        }
        let awaits_flushes = matches!(next, Err(Wait::Catalog | Wait::Flush(_)));
        self.flush_wait.set(awaits_flushes, Instant::now());
        let report = shard.filter(|_| !is_idle).map(|shard| {
            let copy = shard.store().preparation().map(|it| (it.copied_bytes, it.total_bytes));
            let (copied_bytes, total_bytes) = copy.unwrap_or_default();
            let phase = SplitPhase::of_replica(is_copied(shard), shard.is_sealed());
            let is_repeating = phase == SplitPhase::Preparing && self.copier.is_repeating();
            let wait = next.as_ref().err().or(is_repeating.then_some(&Wait::Repetition));
            let waits_for = wait.and_then(|it| it.describe(node, self.id));
            let is_flushed = self.is_flushed && phase == SplitPhase::Prepared;
            ShardSplit { phase, copied_bytes, total_bytes, waits_for, is_flushed, awaits_flushes }
        });
        self.log(report.clone().unwrap_or_default());
        self.splits.set_own_report(self.id, report);
    }

    fn log(&mut self, ShardSplit { phase, total_bytes: bytes, waits_for, .. }: ShardSplit) {
        let shard = self.id;
        match Some(phase).filter(|it| std::mem::replace(&mut self.phase, *it) != *it) {
            Some(SplitPhase::Preparing) => {
                tombolo_log::info!(%shard, bytes, "preparing a split")
            }
            Some(SplitPhase::Prepared) => {
                tombolo_log::info!(%shard, "prepared a split")
            }
            Some(SplitPhase::Queued | SplitPhase::Sealed) | None => {}
        }
        if self.wait.as_ref().map(|(reason, _)| reason) != waits_for.as_ref() {
            self.wait = waits_for.map(|reason| (reason, Some(Instant::now())));
        }
        if let Some((reason, since)) = &mut self.wait
            && since.take_if(|it| LOGGED_WAIT_MIN <= it.elapsed()).is_some()
        {
            tombolo_log::info!(%shard, %reason, "a split is waiting");
        }
    }
}

fn is_copied(shard: &Shard) -> bool {
    shard.store().preparation().is_some_and(|it| it.is_complete)
}
