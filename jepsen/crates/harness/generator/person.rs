//! The erasure of a person, judged without clocks.
//!
//! What the contacted region had must leave all reads, histories, files and receivers. A write that a region accepts after
//! it has shown the erasure must stay, and the neighbouring keys must keep their history.

use super::Actor;
use super::operations::To;
use super::undo::GOOD_CLIENT;
use crate::client::{Client, Consistency};
use crate::plan::Workload;
use crate::residency::files_with;
use crate::workload::{NAMESPACE, decode};
use anyhow::{Context, anyhow, ensure};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_jepsen_check::{PEOPLE, UNDO_STATISTICS, UndoEvent, copy_of_people};

const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// Short, so that a later write often precedes the region's own work for the erasure.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// By key, a random number. It is long enough to be searched in files.
pub(super) type People = BTreeMap<String, u64>;

pub(super) async fn read_people(client: &Client, namespace: &str) -> anyhow::Result<People> {
    let scanned =
        client.scan(namespace, PEOPLE, Consistency::Linearizable, false, SCAN_TIMEOUT).await;
    let scanned =
        scanned.map_err(|failure| anyhow!("reading {namespace}: {}", failure.message()))?;
    let rows = scanned.results.into_iter().map(|result| {
        let number = result.versions.first().and_then(|version| decode(version.value.as_ref()));
        (String::from_utf8_lossy(&result.key).into_owned(), number.unwrap_or_default())
    });
    Ok(rows.collect())
}

/// The keys of a region share a shard.
fn key_of(person: &str, region: &str) -> String {
    format!("{PEOPLE}{person}/{{{region}}}")
}

impl Actor<'_> {
    /// With the workload `sink`, the person is in the namespace that the sinks deliver.
    pub(super) async fn erase_person(&mut self, own_namespace: &str) -> anyhow::Result<()> {
        let archive = self.archive()?;
        let regions = self.cluster.plan.holders();
        let has_sinks = self.cluster.plan.workload == Workload::Sink;
        let namespace = if has_sinks { NAMESPACE } else { own_namespace };
        if !has_sinks {
            self.create_namespace(namespace, "").await;
        }
        let mut erased = People::new();
        let mut kept = People::new();
        let mut replaced = People::new();
        for region in &regions {
            let secret = self.draw_secret();
            let neighbour = key_of("bob", region);
            replaced
                .insert(neighbour.clone(), self.store(region, namespace, &neighbour, None).await);
            for (key, value) in [
                (key_of("ada", region), None),
                (format!("{}/{secret}", key_of("ada", region)), Some(secret)),
            ] {
                erased.insert(key.clone(), self.store(region, namespace, &key, value).await);
            }
            kept.insert(neighbour.clone(), self.store(region, namespace, &neighbour, None).await);
        }
        let here = &*self.node.region;
        self.wait_for_people(here, namespace, |found| {
            erased.keys().all(|key| found.contains_key(key))
        })
        .await;

        let line = format!("erase -n {namespace} --prefix {PEOPLE}ada/ --yes --no-wait -o json");
        let begun = self.until(async |actor| actor.attempt(To::Region(here), &line).await).await;
        let begun: Value = serde_json::from_str(&begun)?;
        let id = begun["id"].as_str().context("the erasure has no id")?;
        let later_writes = regions.iter().map(|region| {
            let rng = StdRng::seed_from_u64(self.rng.random());
            let mut actor = Actor { rng, notes: Vec::new(), ..*self };
            Box::pin(async move {
                let key = key_of("ada", region);
                actor.wait_for_people(region, namespace, |found| !found.contains_key(&key)).await;
                let value = actor.store(region, namespace, &key, None).await;
                (key, value)
            })
        });
        kept.extend(join_all(later_writes).await);
        self.wait_for_erasure(namespace, id).await;

        self.search_files(&erased, &kept)?;
        for region in &regions {
            let found = self.wait_for_people(region, namespace, |_| true).await;
            let is_erased = |number: &u64| erased.values().any(|secret| secret == number);
            ensure!(
                !found.values().any(is_erased),
                "{region} has {found:?}, and erased {erased:?}"
            );
            let own = key_of("ada", region);
            ensure!(
                found.get(&own) == kept.get(&own),
                "{region} has lost the later write of {own}"
            );
            self.wait_for_people(region, namespace, |found| *found == kept).await;
            for key in erased.keys() {
                let history = self.history_of(region, namespace, key).await;
                ensure!(
                    !history.iter().any(is_erased),
                    "the history of {key} in {region} has {history:?}"
                );
            }
            for (key, first) in replaced.iter().filter(|_| !archive.may_have_gap()) {
                let history = self.history_of(region, namespace, key).await;
                ensure!(history.contains(first), "{key} has lost its history in {region}");
                archive.record(&UndoEvent::Count("kept_histories".into()));
            }
        }
        for sink in regions.iter().filter(|_| has_sinks) {
            self.until(async |actor| {
                let copy = copy_of_people(&actor.stage.recorder.history()?, sink);
                ensure!(copy == kept, "the receiver of {sink} has {copy:?} instead of {kept:?}");
                Ok(())
            })
            .await;
        }
        archive.record(&UndoEvent::Count(UNDO_STATISTICS[3].into()));
        archive.expect_people(namespace, kept);
        Ok(())
    }

    fn draw_secret(&mut self) -> u64 {
        self.rng.random_range(1 << 60..u64::MAX)
    }

    /// Writes a number, by default a random number, and returns it.
    async fn store(
        &mut self,
        region: &str,
        namespace: &str,
        key: &str,
        number: Option<u64>,
    ) -> u64 {
        let number = number.unwrap_or_else(|| self.draw_secret());
        let id = self.lasting_id(GOOD_CLIENT);
        self.until(async |actor| {
            let put = actor
                .client(region)
                .await?
                .put(namespace, key, number.to_string().into(), id)
                .await;
            put.map_err(|failure| anyhow!("writing {key}: {}", failure.message()))
        })
        .await;
        number
    }

    async fn wait_for_people(
        &mut self,
        region: &str,
        namespace: &str,
        is_awaited: impl Fn(&People) -> bool,
    ) -> People {
        loop {
            let read =
                async |actor: &mut Self| read_people(&actor.client(region).await?, namespace).await;
            let found = self.until(read).await;
            if is_awaited(&found) {
                self.notes.clear();
                return found;
            }
            self.notes = vec![format!("{region} has {found:?}")];
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn history_of(&mut self, region: &str, namespace: &str, key: &str) -> Vec<u64> {
        self.until(async |actor| {
            let keys = actor.cluster.library_with(region, None).await?.namespace(namespace);
            let history = keys.history(key.to_owned()).await?;
            ensure!(history.unreachable.is_empty(), "the history of {key} may be outdated");
            Ok(Vec::from_iter(
                history.writes.iter().filter_map(|write| decode(write.value.as_ref())),
            ))
        })
        .await
    }

    /// The same search must find a kept value, or it proves nothing.
    fn search_files(&self, erased: &People, kept: &People) -> anyhow::Result<()> {
        let holders = self.cluster.plan.holders();
        // The erasure does not wait for a fenced region, and cannot reach an image.
        let nodes = self.cluster.layout.nodes.iter();
        let nodes = nodes.filter(|node| self.round.losses() == 0 || holders.contains(&node.region));
        let search = |people: &People| {
            let texts = Vec::from_iter(people.values().map(u64::to_string));
            let found = nodes.clone().map(|node| files_with(&node.directory, &texts));
            found.collect::<anyhow::Result<Vec<_>>>().map(|files| files.concat())
        };
        let files = search(erased)?;
        ensure!(files.is_empty(), "{files:?} have some of the erased {erased:?}");
        ensure!(!search(kept)?.is_empty(), "the search finds none of the kept {kept:?}");
        Ok(())
    }
}
