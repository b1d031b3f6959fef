//! What namespaces with a quota cost the servers: to create one, and while all are idle.

use std::ops::Range;
use std::time::Duration;

use anyhow::Context;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};
use tombolo_client::{Client, proto as v1};

use crate::goals::{self, Figure};
use crate::servers::Servers;
use crate::session::Session;
use crate::usage;
use crate::{calls, idle, progress};

const FEW: u32 = 10;
/// The namespaces around the 100th. As many are measured at the end.
const EARLY: Range<u32> = 50..150;
const BATCH: u32 = EARLY.end - EARLY.start;
pub(crate) const COUNT_MIN: u32 = EARLY.end + BATCH;
/// Of the namespaces whose creation is not measured.
const CONCURRENT: usize = 8;
/// After this time, the measurement continues with the namespaces that exist.
const FILL_LIMIT: Duration = Duration::from_secs(900);
/// For the work that follows a creation, such as carrying out its policy.
const AFTERMATH: Duration = Duration::from_secs(2);

/// The servers' CPU seconds in some seconds.
#[derive(Clone, Copy, Debug)]
struct Cost {
    cpu: f64,
    seconds: f64,
}

impl Cost {
    fn share(self) -> f64 {
        self.cpu / self.seconds
    }

    /// Milliseconds for each namespace of a batch, without what servers with few use anyway.
    fn for_each(self, idle: Self) -> f64 {
        (self.cpu - idle.share() * self.seconds) * 1000.0 / f64::from(BATCH)
    }
}

/// Creates up to `count` namespaces on a new cluster.
///
/// # Errors
/// If the servers do not start, or refuse a namespace.
pub(crate) async fn measure(session: &Session, count: u32) -> anyhow::Result<Vec<Figure>> {
    let rest = Duration::from_secs(session.options.seconds.into());
    let measure = async |servers: &Servers| {
        let client = calls::connect(servers.endpoints.clone()).await?;
        let idle = async || {
            sleep(idle::SETTLED).await;
            cost(servers, sleep(rest).map(Ok)).await
        };
        create(&client, 0..FEW, 1).await?;
        let idle_few = idle().await?;
        create(&client, FEW..EARLY.start, CONCURRENT).await?;
        let early = cost(servers, create(&client, EARLY, 1)).await?;
        let (deadline, last) = (Instant::now() + FILL_LIMIT, count - BATCH);
        let mut next = EARLY.end;
        while next < last && Instant::now() < deadline {
            let end = last.min(next + 5 * BATCH);
            create(&client, next..end, CONCURRENT).await?;
            next = end;
        }
        let count = next + BATCH;
        let late = cost(servers, create(&client, next..count, 1)).await?;
        let idle_many = idle().await?;
        let [early, late] = [early, late].map(|it| it.for_each(idle_few));
        let [few, many] = [idle_few, idle_many].map(|it| 100.0 * it.share());
        let goal = Some(goals::TENANTS);
        Ok(vec![
            Figure::new("CPU to create the 100th namespace with a quota, ms", [early], None),
            Figure::new(&format!("the same for the {count}th / the 100th"), [late / early], goal),
            Figure::new("idle CPU with 10 such namespaces, % of a processor", [few], None),
            Figure::new(&format!("the same with {count} / with 10"), [many / few], goal),
        ])
    };
    session.environment.start_tombolo(session.options.shards, 1).await?.stop_after(measure).await
}

async fn cost(
    servers: &Servers,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Cost> {
    let cpu_us = || usage::of_processes(&servers.pids()).map(|it| it.cpu_us);
    let (start, before) = (Instant::now(), cpu_us()?);
    work.await?;
    let cpu = cpu_us()?.saturating_sub(before) as f64 / 1e6;
    Ok(Cost { cpu, seconds: start.elapsed().as_secs_f64() })
}

/// Creates namespaces with a key each, so that their quotas have something to count.
async fn create(client: &Client, numbers: Range<u32>, concurrent: usize) -> anyhow::Result<()> {
    progress::show(&format!("creating namespaces {} to {}", numbers.start + 1, numbers.end));
    let create = async |number: u32| {
        let name = format!("tenant-{}", number + 1);
        let policy = Some(v1::NamespacePolicy {
            regions: Some(v1::Holders { all: true, names: Vec::new() }),
            quota: Some(v1::Quota { keys: 1000, bytes: 0 }),
            ..Default::default()
        });
        let namespace = v1::Namespace { name: name.clone(), policy, ..Default::default() };
        client.admin().create(namespace, 0).await.with_context(|| format!("creating {name}"))?;
        let put = client.namespace(&name).put("key", "value");
        put.await.map(drop).with_context(|| format!("writing to {name}"))
    };
    stream::iter(numbers).map(create).buffer_unordered(concurrent).try_collect::<()>().await?;
    sleep(AFTERMATH).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_idle_servers_use_is_no_cost_of_a_namespace() {
        let idle = Cost { cpu: 1.0, seconds: 8.0 };

        assert_eq!(Cost { cpu: 1.0, seconds: 4.0 }.for_each(idle), 5.0);
    }
}
