//! The step on a thin link.

use std::num::NonZeroU64;
use std::time::Instant;

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use rand::Rng;
use tombolo_client::proto::Rule;

use super::observe::{CONVERGENCE_TIMEOUT, content, eventually, same_values};
use super::policies::{create, held_by};
use super::steps::home_and_others;
use super::{Site, Tour};
use crate::rate::Rate;

const RATE: Rate = Rate(NonZeroU64::new(500_000));
/// The backlog would take 50 s, which is more than the small write may wait.
const VALUES: usize = 96;
const VALUE_BYTES: usize = 32 << 10;
const WRITERS: usize = 8;

/// Limits all links of the first region, fills them with an import, and writes in another namespace.
pub(super) async fn pass_backlog(tour: &mut Tour) -> anyhow::Result<String> {
    let (home, others) = home_and_others(tour)?;
    let name = format!("{}-import", tour.prefix);
    create(tour, &name, Rule::Lww, held_by(&tour.sites)).await?;
    let import = |site: &Site| site.client.namespace(name.clone());
    let count = async |site: &Site| {
        Ok::<_, tombolo_client::Error>(import(site).scan().keys_only().collect().await?.len())
    };
    let set_rate = |rate| {
        let network = tour.demo.network();
        others.iter().try_for_each(|site| network.set_rate(&home.region, &site.region, rate))
    };

    set_rate(RATE.0)?;
    let put = async |number: usize| {
        // Random, so that compression does not help.
        let mut value = vec![0_u8; VALUE_BYTES];
        rand::rng().fill(&mut value[..]);
        import(home).put(number.to_string(), value).await.map(drop)
    };
    stream::iter(0..VALUES).map(put).buffer_unordered(WRITERS).try_collect::<()>().await?;
    let (key, start) = (tour.key("urgent"), Instant::now());
    Tour::default_keys(home)
        .put(&key, "first")
        .ack_regions(u32::try_from(others.len())?)
        .deadline(CONVERGENCE_TIMEOUT)
        .await
        .context("the small write")?;
    let (waited, mut arrived) = (start.elapsed(), 0);
    for site in others {
        let got = Tour::default_keys(site).get(&key).await?;
        ensure!(same_values(&got, &["first"]), "{} lacks the small write", site.region);
        arrived = count(site).await?.max(arrived);
        ensure!(arrived < VALUES, "the whole backlog has reached {} first", site.region);
    }

    set_rate(None)?;
    let written = content(&import(home)).await?;
    for site in others {
        eventually(CONVERGENCE_TIMEOUT, || async {
            let count = count(site).await?;
            ensure!(count == VALUES, "{} has {count} of {VALUES} values", site.region);
            Ok(())
        })
        .await?;
        ensure!(content(&import(site)).await? == written, "{} has other values", site.region);
    }
    Ok(format!(
        "{} imported {} MiB behind links of {RATE}; a write in another namespace reached all regions \
         in {} ms, when at most {arrived} of {VALUES} values had; without the limit, the rest followed",
        home.region,
        (VALUES * VALUE_BYTES) >> 20,
        waited.as_millis()
    ))
}
