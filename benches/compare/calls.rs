//! Calls that prepare a measurement, and wait for its end.

use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::{sleep, timeout};
use tombolo_client::{Client, ClientConfig, proto as v1};

/// The namespace of all measurements.
pub(crate) const NAMESPACE: &str = "default";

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
