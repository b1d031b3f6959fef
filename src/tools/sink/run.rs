//! Runs a sink in one region after the other.
//!
//! The watch, the reads and the position all use the same region, so that they agree. After a failure,
//! the sink tries the next region, where `lease` decides whether it may continue.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture, future::Shared};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tombolo_client::{
    Client, ClientConfig, Error as ClientError, Keyspace,
    proto::{GetClusterResponse, Rule},
};
use tombolo_core::split::ShardTree;
use tombolo_text::Warning;

use crate::{
    BACKOFF, Error, Options, Receiver, Result,
    delivery::{Delivery, Sender},
    feed::Feed,
    lease::{Lease, abandon},
    millis,
    monitor::{MetricsPort, Monitor},
    namespaces,
    position::Owner,
    refusal,
    registration::Registration,
    seal::Sealer,
};

/// The time for the last batch, and again for the last write of the position.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for registering the last position. A process must end within five seconds of a signal.
const REGISTRATION_TIMEOUT: Duration = Duration::from_millis(800);
/// How often the policies of the namespaces are checked again.
const POLICY_INTERVAL: Duration = Duration::from_secs(3);
/// After this time, a region counts as working, and the backoff starts over.
const WORKING_AFTER: Duration = Duration::from_secs(30);
/// How many parts the feed reads ahead.
const QUEUE_PARTS: usize = 16;
const NAME_BYTES_MAX: usize = 128;
const BATCH_SIZE_MAX: usize = 100_000;
const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_secs(3600);

/// Resolves when the sink is to stop.
pub(crate) type Stop = Shared<BoxFuture<'static, ()>>;

/// One process of a sink.
pub struct Sink {
    options: Arc<Options>,
    owner: Owner,
    receiver: Receiver,
    monitor: Monitor,
    /// The state namespace, while this process may have a lease there that it has not tried to release.
    claimed: Option<Keyspace>,
    /// The region in which this process has last had the lease.
    held_in: Option<String>,
}

impl Sink {
    /// Connects to nothing yet. The lines of the log are sent to `log`.
    ///
    /// # Errors
    /// [`Error::Options`].
    pub fn new(options: Options, receiver: Receiver, log: mpsc::Sender<String>) -> Result<Self> {
        check(&options).map_err(|text| Error::Options(text.to_owned()))?;
        if let Some(path) = &options.refusals.dead_letter_file {
            refusal::open(path).map_err(|error| {
                Error::Options(format!("--dead-letter-file {}: {error}", path.display()))
            })?;
        }
        let owner = Owner {
            id: format!("{:032x}", rand::random::<u128>()),
            process: options.process.clone(),
            instance: options.instance.clone(),
            lease_ms: millis(options.lease),
        };
        let monitor = Monitor::new(&options.name, log);
        monitor.update(|progress| {
            progress.report.receiver = receiver.to_string();
            progress.report.receiver_hash = receiver.hash();
        });
        if let Some(warning) = receiver.warning() {
            monitor.log(Warning::Advice.of(warning));
        }
        Ok(Self {
            options: Arc::new(options),
            owner,
            receiver,
            monitor,
            claimed: None,
            held_in: None,
        })
    }

    /// Delivers until `stop` resolves, and then stores the position.
    ///
    /// # Errors
    /// If no region answers at the start, and after a failure that a retry does not change.
    pub async fn run(
        mut self,
        config: ClientConfig,
        metrics: Option<MetricsPort>,
        stop: BoxFuture<'static, ()>,
    ) -> Result<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.monitor.clone().log_progress());
        if let Some(port) = metrics {
            tasks.spawn(self.monitor.clone().serve(port));
        }
        let (stop, regions) = (stop.shared(), one_for_each_region(config));
        if regions.len() > 1 && !self.options.accepts_other_regions {
            let text = "without --accept overwrite, the sink stays in the region of its position";
            self.monitor.log(Warning::Advice.of(text));
        }
        let (mut backoff, mut has_connected, mut refusals) = (BACKOFF, false, 0);
        let mut attempt = 0;
        loop {
            let (config, started) = (&regions[attempt % regions.len()], Instant::now());
            let Err(error) = Box::pin(self.run_in(config.clone(), &stop)).await else { break };
            has_connected |= !matches!(error, Error::Connect(_));
            let is_refusal = matches!(error, Error::OtherRegion(_))
                || matches!(&error, Error::Database(it) if it.reason() == Some("NOT_HOLDER"));
            refusals = if is_refusal { refusals + 1 } else { 0 };
            let is_hopeless = regions.len() <= if has_connected { refusals } else { attempt + 1 };
            if is_hopeless || !is_transient(&error) {
                return Err(error);
            }
            // The region is not the cause of this one.
            attempt += usize::from(!matches!(error, Error::StartOver(_)));
            if WORKING_AFTER <= started.elapsed() {
                backoff = BACKOFF;
            }
            let pause = backoff.next_pause();
            let region = config.regions.first().map(|it| format!(" in region {}", it.name));
            let region = region.unwrap_or_default();
            self.monitor.log(format!("interrupted{region}: {error}; next attempt in {pause:.1?}"));
            if timeout(pause, stop.clone()).await.is_ok() {
                break;
            }
        }
        // It was stopped while it started, or between two attempts.
        if let Some(state) = &self.claimed {
            timeout(STOP_TIMEOUT, Box::pin(abandon(state, &self.options.name, &self.owner)))
                .await
                .ok();
        }
        Ok(())
    }

    async fn run_in(&mut self, config: ClientConfig, stop: &Stop) -> Result<()> {
        let Self { options, owner, receiver, monitor, claimed, held_in } = self;
        let (options, owner, monitor) = (&*options, &*owner, &*monitor);
        let start = async {
            let client = Client::connect(config).await.map_err(Error::Connect)?;
            let cluster = client.cluster().await?;
            let rule = namespaces::check(&client, options).await?;
            monitor.update(|it| {
                it.report.region.clone_from(&cluster.region);
                (it.report.error, it.report.shards_waiting) = (None, 0);
            });
            let state = client.namespace(options.state_namespace.clone());
            *claimed = Some(state.clone());
            let sealer = Sealer::start(&client, options).await?;
            let last = held_in.as_deref();
            let lease =
                Lease::acquire(state, sealer, options, owner, monitor, &cluster, last).await?;
            // The wait may have been long.
            namespaces::check(&client, options).await?;
            Ok::<(Client, Rule, _, Lease<'_>), Error>((client, rule, cluster, lease))
        };
        let (client, rule, cluster, lease) = tokio::select! {
            started = Box::pin(start) => started?,
            () = stop.clone() => return Ok(()),
        };
        *held_in = Some(cluster.region.clone());
        let position = lease.position.lock().clone();
        let from = if position.token.is_empty() { "a snapshot" } else { "the stored position" };
        let (namespace, region) = (&options.namespace, &cluster.region);
        monitor.log(format!(
            "delivering `{namespace}` of region {region} to {receiver}, starting with {from}"
        ));
        monitor.update(|it| {
            (it.is_active, it.shards_in_snapshot) = (true, position.shards_in_snapshot());
        });

        let (sender, parts) = mpsc::channel(QUEUE_PARTS);
        let keys = client.namespace(namespace.clone());
        let feed =
            Feed::new(keys, rule, &cluster, options.clone(), position, monitor.clone(), sender);
        let mut feeds = JoinSet::new();
        feeds.spawn(feed.run());
        let registration = Registration::of(&client, options);
        let result = {
            let sender = Sender::new(receiver, monitor, options, &lease.position.lock());
            let delivery = Delivery { sender, lease: &lease, monitor };
            let delivery = pin!(delivery.run(parts, stop.clone()));
            tokio::select! {
                biased;
                error = lease.expired() => Err(error),
                error = Box::pin(lease.renew()) => Err(error),
                error = Box::pin(lease.find_second_start()) => Err(error),
                error = Box::pin(follow_policies(&client, options)) => Err(error),
                never = Box::pin(registration.follow(&lease, monitor)) => match never {},
                result = delivery => result,
                Some(ended) = feeds.join_next() => match ended {
                    Ok(result) => result,
                    Err(error) => Err(Error::Other(format!("reading changes failed: {error}"))),
                },
                () = stop.clone().then(|()| sleep(STOP_TIMEOUT)) => Ok(()),
            }
        };
        monitor.update(|it| {
            it.is_active = false;
            it.report.error = result.as_ref().err().map(Error::summary);
        });
        if let Err(Error::StartOver(cause)) = &result {
            Box::pin(lease.start_over(receiver.topic(), cause)).await?;
        }
        match &result {
            Err(error) if is_transient(error) => return result,
            // The state namespace may have lost the right to keys.
            Err(Error::Options(_)) => return result,
            Ok(()) | Err(_) => {}
        }
        *claimed = None;
        match timeout(STOP_TIMEOUT, Box::pin(lease.release())).await {
            Ok(Ok(())) => monitor.log("stopped; the position is stored".to_owned()),
            Ok(Err(_)) | Err(_) => monitor.log(
                "stopped without storing the last position; the next start repeats some events"
                    .to_owned(),
            ),
        }
        if result.is_ok() {
            // Otherwise, an erasure could wait for changes that the sink has delivered.
            timeout(REGISTRATION_TIMEOUT, registration.keep(&lease.stored_token())).await.ok();
        }
        result
    }
}

pub(crate) fn tree_of(cluster: &GetClusterResponse) -> ShardTree {
    ShardTree::new(cluster.founding_shard_count.try_into().unwrap_or(u16::MAX))
}

fn check(options: &Options) -> Result<(), &'static str> {
    let is_name = |name: &str| crate::is_plain_name(name, NAME_BYTES_MAX);
    if !is_name(&options.name) {
        Err("the name of a sink has 1 to 128 letters, digits, `-`, `_` and `.`")
    } else if !options.instance.as_deref().is_none_or(is_name) {
        Err("--instance has 1 to 128 letters, digits, `-`, `_` and `.`")
    } else if options.namespace == options.state_namespace {
        Err("a sink would deliver its own position; choose another --state-namespace")
    } else if !(1..=BATCH_SIZE_MAX).contains(&options.batch_size) {
        Err("--batch-size is 1 to 100000")
    } else if !(LEASE_MIN..=LEASE_MAX).contains(&options.lease) {
        Err("--lease is one second to one hour")
    } else {
        Ok(())
    }
}

/// Configurations of clients that do not fail over by themselves.
fn one_for_each_region(config: ClientConfig) -> Vec<ClientConfig> {
    if config.regions.is_empty() {
        return vec![config];
    }
    let regions = config.regions.iter().cloned();
    regions.map(|region| ClientConfig { regions: vec![region], ..config.clone() }).collect()
}

/// Whether the sink may work later, or in another region.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::LeaseLost(_) | Error::StartOver(_) | Error::OtherRegion(_) => true,
        Error::Connect(error) | Error::Database(error) => {
            error.is_retryable()
                || matches!(error, ClientError::Precondition { .. } | ClientError::Internal { .. })
        }
        Error::Options(_)
        | Error::Refused(_)
        | Error::Event { .. }
        | Error::Gap(_)
        | Error::Other(_) => false,
    }
}

/// Waits until a change of a policy makes the state namespace unfit.
async fn follow_policies(client: &Client, options: &Options) -> Error {
    loop {
        sleep(POLICY_INTERVAL).await;
        match namespaces::check(client, options).await {
            Err(error) if !is_transient(&error) => return error,
            Ok(_) | Err(_) => {}
        }
    }
}
