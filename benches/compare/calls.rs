//! Calls that prepare a measurement, and wait for its end.

use std::time::Duration;

use anyhow::{Context, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{sleep, timeout};
use tombolo_client::{Client, ClientConfig, proto as v1};

/// The namespace of all measurements.
pub(crate) const NAMESPACE: &str = "default";
/// The keys of a commit share a hash tag, because a baseline may refuse others.
pub(crate) const PUTS_PER_COMMIT: usize = 128;

const CONCURRENT_COMMITS: usize = 16;
/// Of a call. Outlasts an election, and the restart of a node.
const DEADLINE: Duration = Duration::from_secs(120);
/// Long enough for a million keys on a busy machine.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(3600);
/// More frequent checks would take the processors from the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLICY_STEPS_MAX: u32 = 8;

/// # Errors
/// If no node replies.
pub(crate) async fn connect(endpoints: Vec<String>) -> anyhow::Result<Client> {
    let config = ClientConfig { endpoints, deadline: DEADLINE, ..ClientConfig::default() };
    Ok(Client::connect(config).await?)
}

/// Checks a condition until it is true.
///
/// # Errors
/// That of the condition, or if it stays false for too long.
pub(crate) async fn wait_until(
    description: &str,
    condition: impl AsyncFn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let polling = Box::pin(async {
        while !condition().await? {
            sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    });
    let result = timeout(WAIT_LIMIT, polling).await.unwrap_or_else(|late| Err(late.into()));
    result.with_context(|| format!("waiting until {description}"))
}

/// Waits until two regions have the same data, and no repair runs.
///
/// # Errors
/// If a region does not reply, or they stay different.
pub(crate) async fn wait_until_equal(regions: [&Client; 2]) -> anyhow::Result<()> {
    let summary = async |client: &Client| {
        let shards = client.admin().summarize_namespace(NAMESPACE).await?.shards;
        let is_final = !shards.is_empty() && shards.iter().all(|it| !it.repairing);
        let rows: Vec<_> = shards.into_iter().map(|it| (it.shard, it.root, it.frontier)).collect();
        anyhow::Ok(is_final.then_some(rows))
    };
    wait_until("both regions have the same data", async || {
        let first = summary(regions[0]).await?;
        Ok(first.is_some() && first == summary(regions[1]).await?)
    })
    .await
}

/// Writes records in commits of [`PUTS_PER_COMMIT`], and returns the bytes of their keys and values.
///
/// # Errors
/// If a commit fails.
pub(crate) async fn put_all(
    client: &Client,
    records: impl Iterator<Item = (String, Vec<u8>)>,
) -> anyhow::Result<usize> {
    let mut bytes = 0;
    let records = records.inspect(|(key, value)| bytes += key.len() + value.len());
    let commits = stream::iter(records).chunks(PUTS_PER_COMMIT).map(|records| {
        let commit = client.namespace(NAMESPACE).commit();
        records
            .into_iter()
            .fold(commit, |commit, (key, value)| commit.put(key, value))
            .into_future()
    });
    let committed = commits.buffer_unordered(CONCURRENT_COMMITS);
    committed.try_for_each(async |_| Ok(())).await.context("storing keys")?;
    Ok(bytes)
}

/// Gives the namespace a policy under which all regions hold it, and waits until they have carried it
/// out.
///
/// # Errors
/// If the policy is refused, or a region does not finish.
pub(crate) async fn apply_policy(
    client: &Client,
    policy: v1::NamespacePolicy,
) -> anyhow::Result<()> {
    let regions = Some(v1::Holders { all: true, names: Vec::new() });
    let policy = Some(v1::NamespacePolicy { regions, ..policy });
    let request = v1::UpdateNamespaceRequest {
        namespace: Some(v1::Namespace { name: NAMESPACE.to_owned(), policy, ..Default::default() }),
        move_home: true,
        stepwise: true,
        ..Default::default()
    };
    let admin = client.admin();
    for _ in 0..POLICY_STEPS_MAX {
        let reply = admin.update_namespace(request.clone()).await.context("changing the policy")?;
        let is_finished = async || Ok(admin.namespace_status(NAMESPACE).await?.finished);
        wait_until("all regions have carried out the policy", is_finished).await?;
        if reply.remaining_steps == 0 {
            return Ok(());
        }
    }
    bail!("the policy needs more than {POLICY_STEPS_MAX} steps")
}
