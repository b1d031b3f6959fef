//! Polls regions until they return the expected data, and compares their contents.
//!
//! Not here: the expectations (`steps`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use futures::StreamExt;
use tombolo_client::{Dot, Entry, GetResult, Keyspace};

use super::{Site, Tour};

/// Maximum time for regions to converge.
pub(super) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);

/// Between these, the pause is a tenth of the time waited: many checks read thousands of keys.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The server's limit for one batch.
const BATCH_KEYS_MAX: usize = 128;
const CONCURRENT_BATCHES: usize = 4;

/// Polls until `check` returns `Ok`. After `timeout`, fails with its last `Err`, which describes
/// what is missing.
pub(crate) async fn eventually<T, F>(timeout: Duration, check: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let start = Instant::now();
    loop {
        match check().await {
            Ok(result) => return Ok(result),
            Err(missing) if start.elapsed() >= timeout => {
                bail!("after {timeout:?}: {missing}")
            }
            Err(_) => {
                let pause = (start.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
                tokio::time::sleep(pause).await;
            }
        }
    }
}

/// Waits until a linearizable read of `key` in a region returns exactly `values`, in any order.
pub(super) async fn wait_for_values(
    site: &Site,
    keys: &Keyspace,
    key: &str,
    values: &[&str],
) -> anyhow::Result<GetResult> {
    eventually(CONVERGENCE_TIMEOUT, || async {
        let got = keys.get(key).await;
        let got = got.map_err(|error| anyhow!("reading {key} in {}: {error}", site.region))?;
        if same_values(&got, values) {
            return Ok(got);
        }
        bail!("{} returns {} for {key}, not {values:?}", site.region, show(&got))
    })
    .await
}

/// Whether a read returned exactly these values, in any order.
pub(super) fn same_values(got: &GetResult, values: &[&str]) -> bool {
    let mut actual: Vec<&[u8]> = got.versions.iter().map(|version| &*version.value).collect();
    let mut expected: Vec<&[u8]> = values.iter().map(|value| value.as_bytes()).collect();
    actual.sort_unstable();
    expected.sort_unstable();
    actual == expected
}

/// Formats the values of a read.
pub(super) fn show(got: &GetResult) -> String {
    let values = got.versions.iter().map(|version| String::from_utf8_lossy(&version.value));
    format!("{:?}", values.collect::<Vec<_>>())
}

/// Waits until linearizable reads in a region return the expected value of every key of `default`.
pub(super) async fn wait_for_all(
    site: &Site,
    expected: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let keys = Tour::default_keys(site);
    let expected: Vec<(&String, &String)> = expected.iter().collect();
    eventually(CONVERGENCE_TIMEOUT, || async {
        let batches = expected.chunks(BATCH_KEYS_MAX).map(|batch| find_missing(&keys, batch));
        let mut results = futures::stream::iter(batches).buffer_unordered(CONCURRENT_BATCHES);
        let (mut missing, mut example) = (0, None);
        while let Some(result) = results.next().await {
            let keys = result.map_err(|error| anyhow!("reading in {}: {error}", site.region))?;
            missing += keys.len();
            example = example.or(keys.into_iter().next());
        }
        match example {
            None => Ok(()),
            Some(example) => bail!(
                "{missing} of {} acknowledged writes are missing in {}, such as {example}",
                expected.len(),
                site.region
            ),
        }
    })
    .await
}

/// Returns the keys of a batch that do not have the expected value.
pub(crate) async fn find_missing(
    keys: &Keyspace,
    batch: &[(&String, &String)],
) -> tombolo_client::Result<Vec<String>> {
    let got = keys.batch_get(batch.iter().map(|(key, _)| key.as_str())).await?;
    let mut missing = Vec::new();
    // If the reply is too short, the remaining keys count as missing.
    let mut got = got.into_iter();
    for (key, value) in batch {
        if !got.next().is_some_and(|got| same_values(&got, &[value])) {
            missing.push((*key).clone());
        }
    }
    Ok(missing)
}

/// The content of a namespace: for each key, its versions by dot.
pub(super) type Content = BTreeMap<Bytes, BTreeMap<Dot, Bytes>>;

/// Reads a whole namespace from one region.
pub(super) async fn content(keys: &Keyspace) -> tombolo_client::Result<Content> {
    Ok(by_key(keys.scan().collect().await?))
}

fn by_key(entries: Vec<Entry>) -> Content {
    let versions = |entry: Entry| {
        entry.versions.into_iter().map(|version| (version.dot, version.value)).collect()
    };
    entries.into_iter().map(|entry| (entry.key.clone(), versions(entry))).collect()
}

/// Describes the difference between two contents; `None` if they are equal.
pub(super) fn difference(
    a: &Site,
    content_a: &Content,
    b: &Site,
    content_b: &Content,
) -> Option<String> {
    let differs = |key: &&Bytes| content_a.get(*key) != content_b.get(*key);
    let mut keys: Vec<&Bytes> = content_a.keys().chain(content_b.keys()).filter(differs).collect();
    keys.sort_unstable();
    keys.dedup();
    let first = keys.first()?;
    Some(format!(
        "{} and {} differ in {} keys, such as {}",
        a.region,
        b.region,
        keys.len(),
        String::from_utf8_lossy(first)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tombolo_client::{HybridTime, Version};

    fn version(value: &str, seq: u64) -> Version {
        Version {
            value: Bytes::copy_from_slice(value.as_bytes()),
            typed: None,
            dot: Dot { region: 1, incarnation: 1, seq },
            origin_region: "us".into(),
            time: HybridTime(seq),
            expire_time: None,
        }
    }

    fn got(values: &[&str]) -> GetResult {
        GetResult {
            key: Bytes::from_static(b"k"),
            versions: values.iter().zip(1..).map(|(value, seq)| version(value, seq)).collect(),
            context: Bytes::new(),
            token: Bytes::new(),
            revision: None,
            partial: false,
            next_elements: Bytes::new(),
            settle_time: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn polling_ends_with_the_first_success() {
        let attempts = AtomicU32::new(0);

        let result = eventually(CONVERGENCE_TIMEOUT, || async {
            let attempt = attempts.fetch_add(1, Ordering::Relaxed);
            if attempt == 3 { Ok(attempt) } else { Err(anyhow!("not yet")) }
        });

        assert_eq!(result.await.unwrap(), 3);
    }

    #[tokio::test]
    async fn a_timeout_reports_the_last_observation() {
        let error = eventually(Duration::ZERO, || async { Err::<(), _>(anyhow!("no key in eu")) });

        assert!(error.await.unwrap_err().to_string().contains("no key in eu"));
    }

    #[test]
    fn values_are_compared_in_any_order() {
        assert!(same_values(&got(&["a", "b"]), &["b", "a"]));
        assert!(!same_values(&got(&["a", "b"]), &["a"]));
        assert!(!same_values(&got(&["a"]), &["a", "a"]));
        assert!(same_values(&got(&[]), &[]));
    }

    #[test]
    fn contents_are_compared_by_key_dot_and_value() {
        let entry = |key: &'static str, versions: Vec<Version>| Entry {
            key: Bytes::from_static(key.as_bytes()),
            versions,
            context: Bytes::new(),
            partial: false,
            settle_time: None,
        };
        let a = by_key(vec![entry("x", vec![version("1", 1), version("2", 2)])]);
        let reordered = by_key(vec![entry("x", vec![version("2", 2), version("1", 1)])]);
        let other_dot = by_key(vec![entry("x", vec![version("1", 1), version("2", 3)])]);
        let more = by_key(vec![
            entry("x", vec![version("1", 1), version("2", 2)]),
            entry("y", vec![version("1", 9)]),
        ]);

        assert_eq!(a, reordered);
        assert_ne!(a, other_dot);
        assert_ne!(a, more);
    }
}
