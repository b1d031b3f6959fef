//! The stored values that would outlive a new `max_ttl`, which limits only later writes.

use std::time::{Duration, SystemTime};

use futures::TryStreamExt as _;
use tombolo_client::{Client, Error, proto as v1};

use crate::consent::{Consequence, Harm};
use crate::exit::Failure;

/// The keys that a search reads. The deadlines of further keys count as unknown.
const KEYS_MAX: u64 = 100_000;

fn max_ttl(namespace: &v1::Namespace) -> Option<Duration> {
    namespace.policy.as_ref()?.max_ttl?.try_into().ok()
}

/// The harm of giving a namespace the `max_ttl` of `wanted`.
pub(super) async fn of_max_ttl(
    client: &Client,
    wanted: &v1::Namespace,
) -> Result<Option<Consequence>, Failure> {
    let Some(limit) = max_ttl(wanted).filter(|limit| !limit.is_zero()) else { return Ok(None) };
    let name = &wanted.name;
    let present = match client.admin().get_namespace(name).await {
        Err(Error::NotFound { .. }) => return Ok(None),
        present => present?,
    };
    if max_ttl(&present).is_some_and(|present| present <= limit) {
        return Ok(None);
    }
    let finding = match search(client, name, limit).await {
        Ok(None) => return Ok(None),
        Ok(Some(finding)) => finding,
        Err(error) => format!("they cannot be read here: {error}"),
    };
    Ok(Some(Harm::Exposure.of(format!(
        "stored values of `{name}` keep their deadlines, and can outlive the new maximum ({finding}); \
         `tombolo touch` shortens a time to live"
    ))))
}

/// Says why a value may live longer than `limit`.
async fn search(client: &Client, name: &str, limit: Duration) -> Result<Option<String>, Error> {
    let mut entries = client.namespace(name).scan().keys_only().limit(KEYS_MAX).stream();
    let mut count = 0;
    while let Some(entry) = entries.try_next().await? {
        let latest = SystemTime::now() + limit;
        // A scan does not show the deadlines inside a set or a map.
        if entry.versions.iter().any(|version| version.expire_time.is_none_or(|time| latest < time))
        {
            return Ok(Some(format!("such as key {}", entry.key.escape_ascii())));
        }
        count += 1;
    }
    Ok((count == KEYS_MAX).then(|| format!("only the first {KEYS_MAX} keys were checked")))
}
