//! The data that is written in the past, and the check that every node has exactly that.

use super::{POLL_INTERVAL, Past, TIMEOUT, Token};
use crate::client::{Client, Consistency, Failure, UNAUTHENTICATED};
use crate::report::Violation;
use crate::workload::{decode, encode};
use anyhow::{anyhow, bail};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::{Instant, sleep};
use tombolo_proto::v1;

/// The namespaces of the past.
pub(super) const VALUES: &str = "past";
pub(super) const COUNTERS: &str = "past-counters";
const COUNTER: &str = "counter";
/// Keys that each region writes after a chapter. It deletes the first one after the next chapter.
const KEYS_PER_CHAPTER: u64 = 2;
/// The keys that fill the logs: enough for every shard to have some.
const LARGE_KEYS: u64 = 32;
const LARGE_BYTES: usize = 16 << 10;

/// Numbers by namespace and key.
type Contents = BTreeMap<(&'static str, String), u64>;

/// What every node must have.
#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    contents: Contents,
    /// The last number that was written. No two writes have the same.
    last_number: u64,
    /// By region, the key that it deletes next.
    doomed_keys: BTreeMap<String, String>,
    /// A valid token, until it is revoked.
    pub(super) doomed_token: Option<Token>,
    pub(super) revoked_token: Option<Token>,
}

/// A write in the past.
#[derive(Clone, Debug)]
enum Write {
    Put { key: String, number: u64, bytes: usize },
    Delete { key: String },
    Add { amount: i64 },
}

impl Write {
    async fn send(self, client: Client, id: v1::RequestId) -> Result<(), Failure> {
        let result = match self {
            Self::Put { key, number, bytes } => {
                client.put(VALUES, &key, encode(number, bytes), id).await
            }
            Self::Delete { key } => client.delete(VALUES, &key, Bytes::new(), id).await,
            Self::Add { amount } => {
                client.add_to_counter(COUNTERS, COUNTER, amount, Some(id)).await
            }
        };
        result.map(drop)
    }
}

impl Expected {
    fn put(&mut self, key: String, bytes: usize) -> Write {
        self.last_number += 1;
        self.contents.insert((VALUES, key.clone()), self.last_number);
        Write::Put { key, number: self.last_number, bytes }
    }

    fn delete(&mut self, key: String) -> Write {
        self.contents.remove(&(VALUES, key.clone()));
        Write::Delete { key }
    }

    fn add(&mut self, amount: u32) -> Write {
        *self.contents.entry((COUNTERS, COUNTER.to_owned())).or_default() += u64::from(amount);
        Write::Add { amount: amount.into() }
    }

    /// Returns to an earlier state, because later writes are lost. Their numbers and keys are not
    /// used again, so that they are recognized if they return.
    pub(super) fn roll_back(&mut self, earlier: Self) {
        *self = Self { last_number: self.last_number, ..earlier };
    }

    /// Describes the first difference to what a node has, if any.
    fn difference(&self, found: &Contents) -> Option<String> {
        let keys: BTreeSet<_> = self.contents.keys().chain(found.keys()).collect();
        let key = keys.into_iter().find(|key| self.contents.get(*key) != found.get(*key))?;
        let show = |number: Option<&u64>| number.map_or("absent".into(), u64::to_string);
        let (is, should) = (show(found.get(key)), show(self.contents.get(key)));
        Some(format!("{} in `{}` is {is}, but should be {should}", key.1, key.0))
    }
}

impl Past {
    pub(super) async fn write_in_all_regions(&mut self) -> anyhow::Result<()> {
        for region in self.regions.clone() {
            self.write_in(&region).await?;
        }
        Ok(())
    }

    /// Puts keys, deletes one that the region has put earlier, and adds to the counter.
    pub(super) async fn write_in(&mut self, region: &str) -> anyhow::Result<()> {
        let expected = &mut self.expected;
        let first = expected.last_number + 1;
        let key = |number| format!("{region}-{number}");
        let mut writes: Vec<Write> =
            (first..first + KEYS_PER_CHAPTER).map(|number| expected.put(key(number), 1)).collect();
        if let Some(doomed) = expected.doomed_keys.insert(region.to_owned(), key(first)) {
            writes.push(expected.delete(doomed));
        }
        writes.push(expected.add(1));
        self.send(region, writes).await
    }

    /// Overwrites large values in the home region.
    pub(super) async fn write_large_values(&mut self) -> anyhow::Result<()> {
        let put = |number| self.expected.put(format!("large-{number}"), LARGE_BYTES);
        let writes = (0..LARGE_KEYS).map(put).collect();
        self.send(&self.regions[0], writes).await?;
        // Nodes flush and purge once a second.
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Sends writes of different keys, each until it is acknowledged.
    async fn send(&self, region: &str, writes: Vec<Write>) -> anyhow::Result<()> {
        let client = self.cluster.client(self.host(region)?).await?;
        let thread = self.cluster.client_thread(region)?;
        let deadline = Instant::now() + TIMEOUT;
        let send = async |write: Write| {
            let id = v1::RequestId { client: rand::random::<u64>().max(1), number: 1 };
            while let Err(failure) = thread.run(write.clone().send(client.clone(), id)).await? {
                if Instant::now() > deadline {
                    bail!("{region} does not accept {write:?}: {}", failure.message());
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        futures::future::try_join_all(writes.into_iter().map(send)).await.map(drop)
    }

    /// Waits until every running node has the expected data, and refuses the revoked token.
    pub(super) async fn wait_for_expected(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        for node in self.cluster.running_nodes() {
            while let Some(difference) = self.difference_on(node).await? {
                if Instant::now() > deadline {
                    let violation = Violation("a node does not have the data of the past");
                    return Err(anyhow!("{node}: {difference}").context(violation));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn difference_on(&self, node: &str) -> anyhow::Result<Option<String>> {
        let client = self.cluster.client(node).await?;
        let thread = self.cluster.client_thread(&client.region)?;
        if let Some(token) = &self.expected.revoked_token {
            match thread.run(read_contents(client.with_access_token(&token.secret)?)).await? {
                Err(failure) if failure.message() == UNAUTHENTICATED => {}
                Err(failure) => return Ok(Some(failure.message().to_owned())),
                Ok(_) => return Ok(Some("it accepts the revoked token".into())),
            }
        }
        Ok(match thread.run(read_contents(client)).await? {
            Ok(found) => self.expected.difference(&found),
            Err(failure) => Some(failure.message().to_owned()),
        })
    }
}

/// Reads a node's own replicas. A key without exactly one number has `u64::MAX`.
async fn read_contents(client: Client) -> Result<Contents, Failure> {
    let mut contents = Contents::new();
    for namespace in [VALUES, COUNTERS] {
        let scanned = client.scan(namespace, "", Consistency::Local, false, TIMEOUT).await?;
        for result in scanned.results {
            let number = match &result.versions[..] {
                [version] => decode(version.value.as_ref()),
                _ => None,
            };
            let key = String::from_utf8_lossy(&result.key).into_owned();
            contents.insert((namespace, key), number.unwrap_or(u64::MAX));
        }
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_returned_and_repeated_writes_are_differences() {
        let mut expected = Expected::default();
        expected.put("kept".into(), 1);
        expected.add(6);
        let earlier = expected.clone();
        assert_eq!(expected.difference(&earlier.contents), None);

        expected.put("abandoned".into(), 1);
        let with_abandoned = expected.contents.clone();
        expected.roll_back(earlier);
        let returned = "abandoned in `past` is 2, but should be absent";
        assert_eq!(expected.difference(&with_abandoned).as_deref(), Some(returned));

        let mut found = expected.contents.clone();
        found.insert((COUNTERS, COUNTER.into()), 106);
        assert!(expected.difference(&found).is_some_and(|text| text.contains("is 106")));
        found.remove(&(VALUES, "kept".into()));
        assert!(expected.difference(&found).is_some_and(|text| text.contains("is absent")));
    }
}
