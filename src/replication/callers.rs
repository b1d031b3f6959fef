//! Tells the nodes of another region from copies of them.
//!
//! A cloned disk or a restored backup has the names, keys and certificates of its original. It lacks only the
//! original's place in the network. So this node calls the region back at its known addresses, once for each
//! process that calls in the region's name, and again while that process has not answered there itself.
//!
//! Invariant: nothing that a known copy says changes this node. It gets handshakes, and no data.

mod verdict;

use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tombolo_core::RegionId;
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{Shards, catalog::Region};
use tonic::{Request, Status, service::Interceptor};

pub(crate) use self::verdict::Verdict;
use self::verdict::Witness;
use crate::{
    channels::{LinkChannels, link_client},
    transfer::avoid_second_compression,
    wire::{link_identity, read_identity},
};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// For the first question about a caller that has most likely restarted or moved. It must reach this region
/// within its start check.
const RESTART_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a handshake waits for the first verdict.
const HANDSHAKE_WAIT: Duration = Duration::from_secs(1);
/// The least time between two questions about a process.
const QUESTION_INTERVAL: Duration = Duration::from_secs(2);
/// A copy that has called within this time is taken to be running.
const COPY_ACTIVITY: Duration = Duration::from_secs(60);
/// Beyond this number, the process that has been silent for the longest time is forgotten.
const PROCESSES_MAX: usize = 4096;

/// The processes that have called the link port. As an interceptor, it adds itself to each request, for
/// [`admit_call`](crate::admit_call). Cheap to clone.
#[derive(Clone)]
pub struct LinkCallers(Arc<Inner>);

struct Inner {
    shards: Shards,
    channels: LinkChannels,
    shutdown: CancellationToken,
    known: Mutex<BTreeMap<(RegionId, u64), Known>>,
}

struct Known {
    verdict: watch::Sender<Verdict>,
    called_at: Instant,
    /// Whether it was ever served as a region that has moved.
    has_moved: bool,
    /// `None` while the region is being asked.
    next_question: Option<Instant>,
}

impl Interceptor for LinkCallers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.extensions_mut().insert(self.clone());
        avoid_second_compression(request.metadata_mut());
        Ok(request)
    }
}

impl LinkCallers {
    pub fn new(shards: Shards, channels: LinkChannels, shutdown: CancellationToken) -> Self {
        Self(Arc::new(Inner { shards, channels, shutdown, known: Mutex::default() }))
    }

    /// The present verdict on a caller.
    pub(crate) fn verdict(&self, caller: Option<&pb::LinkIdentity>) -> Verdict {
        self.follow(caller).map_or(Verdict::Unopposed, |verdict| *verdict.borrow())
    }

    /// The same after a short wait for the first verdict.
    pub(crate) async fn await_verdict(&self, caller: Option<&pb::LinkIdentity>) -> Verdict {
        let Some(mut verdict) = self.follow(caller) else { return Verdict::Unopposed };
        let _ = timeout(HANDSHAKE_WAIT, verdict.wait_for(|&now| now != Verdict::Pending)).await;
        *verdict.borrow()
    }

    /// Returns when the caller turns out to be a copy. Cancellation safe.
    pub(crate) async fn until_copy(self, caller: Option<pb::LinkIdentity>) {
        // Shows that the caller has an open link.
        let _followed = self.follow(caller.as_ref());
        loop {
            match self.verdict(caller.as_ref()) {
                Verdict::Member => pending().await,
                verdict if verdict.is_copy() => return,
                _ => sleep(QUESTION_INTERVAL / 2).await,
            }
        }
    }

    /// Whether a copy of the region is running.
    pub(crate) fn has_copy_of(&self, region: RegionId) -> bool {
        self.0.known.lock().range((region, 0)..=(region, u64::MAX)).any(|(_, known)| {
            known.verdict.borrow().is_copy() && known.called_at.elapsed() < COPY_ACTIVITY
        })
    }

    /// Whether a confirmed node of the region has an open link to this node.
    fn serves_member_of(&self, region: RegionId) -> bool {
        self.0.known.lock().range((region, 0)..=(region, u64::MAX)).any(|(_, known)| {
            *known.verdict.borrow() == Verdict::Member && known.verdict.receiver_count() > 0
        })
    }

    /// Asks the caller's region if that is due. `None` if the caller names no process, or no
    /// region of this cluster.
    fn follow(&self, caller: Option<&pb::LinkIdentity>) -> Option<watch::Receiver<Verdict>> {
        let (topology, now) = (self.0.shards.topology(), Instant::now());
        let caller = caller.filter(|caller| caller.cluster_id == topology.cluster_id)?;
        let (process, region) =
            (caller.process.as_ref()?, topology.region_named(&caller.from_region)?);
        let mut all = self.0.known.lock();
        if all.len() > PROCESSES_MAX {
            let oldest = all.values().map(|known| known.called_at).min();
            all.retain(|_, known| Some(known.called_at) != oldest);
        }
        let known = all.entry((region.id, process.id)).or_insert_with(|| Known {
            verdict: watch::Sender::default(),
            called_at: now,
            has_moved: false,
            next_question: Some(now),
        });
        known.called_at = now;
        let before = *known.verdict.borrow();
        if before != Verdict::Member && known.next_question.take_if(|due| *due <= now).is_some() {
            let ask = self.clone().ask_about(region, process.clone(), before, known.has_moved);
            let ask = self.0.shutdown.clone().run_until_cancelled_owned(ask);
            self.0.shards.tasks().spawn_for_request("link callers", ask);
        }
        Some(known.verdict.subscribe())
    }

    async fn ask_about(
        self,
        region: Region,
        caller: pb::LinkProcess,
        before: Verdict,
        has_moved: bool,
    ) {
        let Inner { shards, channels, known, .. } = &*self.0;
        let regions = &shards.topology().regions;
        let is_restart = before == Verdict::Pending
            && (regions.is_vouched(region.id, &caller.link_address)
                || !regions.learns_addresses()
                || !self.serves_member_of(region.id));
        let limit = if is_restart { RESTART_TIMEOUT } else { ANSWER_TIMEOUT };
        let mut answers = FuturesUnordered::new();
        for address in &region.link_addresses {
            answers.push(ask(shards, channels, &region, address, limit));
        }
        let (mut witnesses, mut verdict) = (Vec::new(), before.revised(&caller, &[], has_moved));
        while verdict != Verdict::Member
            && let Some(answer) = answers.next().await
        {
            witnesses.extend(answer);
            verdict = before.revised(&caller, &witnesses, has_moved);
        }
        if verdict.is_copy() && !before.is_copy() {
            regions.reject_claim(region.id, &caller.link_address);
            tracing::warn!(
                region = region.name,
                node = caller.node_id,
                address = caller.link_address,
                "refusing a copy of another region's node, because that region runs without it at its \
                 known addresses: stop whichever of the two is not in use"
            );
        }
        if let Some(known) = known.lock().get_mut(&(region.id, caller.id)) {
            known.has_moved |= verdict == Verdict::Unopposed;
            known.verdict.send_replace(verdict);
            known.next_question = Some(Instant::now() + QUESTION_INTERVAL);
        }
    }
}

/// Whether a sound node of the region answers that is none of the nodes with these addresses.
pub(crate) async fn runs_elsewhere(
    shards: &Shards,
    channels: &LinkChannels,
    region: &Region,
    link_addresses: &[String],
) -> bool {
    let mut answers = Vec::new();
    for address in &region.link_addresses {
        if !link_addresses.contains(address) {
            answers.push(ask(shards, channels, region, address, ANSWER_TIMEOUT));
        }
    }
    join_all(answers)
        .await
        .into_iter()
        .flatten()
        .any(|witness| witness.is_sound && !link_addresses.contains(&witness.process.link_address))
}

async fn ask(
    shards: &Shards,
    channels: &LinkChannels,
    region: &Region,
    address: &str,
    limit: Duration,
) -> Option<Witness> {
    let (topology, catalog) = (shards.topology(), shards.catalog_shard());
    let identity = Some(link_identity(topology, catalog.own_member(), region));
    let mut client = link_client(channels.get(&region.name, address).ok()?);
    let answer = timeout(limit, client.introduce(pb::IntroduceRequest { identity })).await;
    let pb::IntroduceResponse { identity, link_addresses, is_sound, is_regressed } =
        answer.ok()?.ok()?.into_inner();
    let process = identity.as_ref()?.process.clone()?;
    let peer = read_identity(topology, identity, false).ok()?;
    Some(Witness {
        process,
        link_addresses,
        is_vouched: topology.regions.is_vouched(region.id, address),
        is_regressed,
        is_sound: is_sound && catalog.store().members().admits(peer),
    })
}
