//! The steps about namespace policies: residency, a home with failover, and bounded counters.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures::future::join_all;
use tombolo_client::proto::{self, Rule};
use tombolo_client::{Error, Keyspace};

use super::observe::{CONVERGENCE_TIMEOUT, eventually, wait_for_values};
use super::{Site, Tour};
use crate::search::region_has;

/// How long a sale waits for rights that cannot arrive.
const REFUSAL_DEADLINE: Duration = Duration::from_secs(2);

/// The first two regions: the catalog's home, and another one.
pub(super) fn first_two(tour: &Tour) -> anyhow::Result<(&Site, &Site)> {
    let [first, second, ..] = &tour.sites[..] else { bail!("too few regions") };
    Ok((first, second))
}

/// Writes in the only holder, and searches the files of all regions.
pub(super) async fn keep_in_one_region(tour: &mut Tour) -> anyhow::Result<String> {
    let (first, holder) = first_two(tour)?;
    let name = format!("{}-personal", tour.prefix);
    create(tour, &name, Rule::Lww, held_by([holder])).await?;
    let secret = format!("{:032x}", rand::random::<u128>());
    holder.client.namespace(name.clone()).put("address", secret.clone()).await?;
    // A later write has crossed every link, so the secret has had its chance.
    let others = u32::try_from(tour.sites.len() - 1)?;
    Tour::default_keys(holder).put(tour.key("address"), "public").ack_regions(others).await?;

    for site in &tour.sites {
        let has_secret = region_has(tour.demo.layout(), &site.region, &secret)?;
        let is_holder = site.region == holder.region;
        let region = &site.region;
        ensure!(has_secret == is_holder, "whether a file in {region} has the value: {has_secret}");
    }
    let refusal = first.client.namespace(name).get("address").await.err();
    let reason = refusal.as_ref().and_then(Error::reason);
    ensure!(reason == Some("NOT_HOLDER"), "{} returns {refusal:?}", first.region);
    Ok(format!(
        "the value is in the files of {}, and in none of the other regions; {} answers NOT_HOLDER",
        holder.region, first.region
    ))
}

/// Lets all regions try to sell one seat, before and after its home is cut off.
pub(super) async fn sell_seat_once(tour: &mut Tour) -> anyhow::Result<String> {
    let (home, successor) = first_two(tour)?;
    let name = format!("{}-seats", tour.prefix);
    let homes = vec![proto::Home { region: home.region.clone(), ..Default::default() }];
    let writes = Some(proto::Writes { homes, ..Default::default() });
    create(tour, &name, Rule::Lww, proto::NamespacePolicy { writes, ..held_by(&tour.sites) })
        .await?;
    let seats = |site: &Site| site.client.namespace(name.clone());

    let sales = join_all(tour.sites.iter().map(|site| sell(seats(site), "14A", site))).await;
    let sold: Vec<&str> =
        sales.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect();
    let [seller] = sold[..] else { bail!("seat 14A was sold by {sold:?}") };
    wait_for_values(successor, &seats(successor), "14A", &[seller]).await?;

    tour.isolate(home)?;
    let failover = proto::FailOverRequest { name: name.clone(), ..Default::default() };
    successor.client.admin().fail_over(failover).await.context("failing over")?;
    eventually(CONVERGENCE_TIMEOUT, || async {
        let regions = successor.client.admin().namespace_status(&name).await?.regions;
        let is_open = regions.iter().any(|it| it.region == successor.region && it.home && it.open);
        is_open.then_some(()).with_context(|| format!("{} is not the home", successor.region))
    })
    .await?;
    ensure!(sell(seats(successor), "14A", successor).await?.is_none(), "14A was sold twice");
    ensure!(sell(seats(successor), "14B", successor).await?.is_some(), "14B was not sold");

    tour.heal();
    wait_until_finished(tour, &name).await?;
    ensure!(sell(seats(home), "14B", home).await?.is_none(), "14B was sold twice");
    for site in &tour.sites {
        wait_for_values(site, &seats(site), "14A", &[seller]).await?;
        wait_for_values(site, &seats(site), "14B", &[&successor.region]).await?;
    }
    Ok(format!(
        "{} regions tried to sell 14A, and only {seller} did; while {} was cut off, {} took over, \
         refused 14A and sold 14B",
        tour.sites.len(),
        home.region,
        successor.region
    ))
}

/// Returns the region if it has sold the seat.
async fn sell<'a>(seats: Keyspace, seat: &str, site: &'a Site) -> anyhow::Result<Option<&'a str>> {
    let sale = seats.commit().check_absent(seat).put(seat, site.region.clone()).await;
    let sale = sale.with_context(|| format!("selling {seat} in {}", site.region))?;
    Ok(sale.committed.then_some(&site.region))
}

/// Lets each region try to sell more than it can, while every region is isolated.
pub(super) async fn never_oversell(tour: &mut Tour) -> anyhow::Result<String> {
    /// Added in each region.
    const DELIVERY: i64 = 20;
    let name = format!("{}-stock", tour.prefix);
    create(tour, &name, Rule::Bounded, held_by(&tour.sites)).await?;
    let stock = |site: &Site| site.client.namespace(name.clone());
    let regions = i64::try_from(tour.sites.len())?;
    for site in &tour.sites {
        stock(site).add("lamps", DELIVERY).ack_regions(u32::try_from(regions - 1)?).await?;
    }

    tour.partition_all();
    let sell_all = async |site: &Site| {
        // Each sees the whole stock, but may sell only its part.
        stock(site).add("lamps", 1 - DELIVERY).await?;
        let refusal = stock(site).add("lamps", -2).deadline(REFUSAL_DEADLINE).await.err();
        ensure!(refusal.is_some(), "{} has sold more than its part", site.region);
        anyhow::Ok(())
    };
    join_all(tour.sites.iter().map(sell_all)).await.into_iter().collect::<anyhow::Result<()>>()?;
    tour.heal();

    let (first, _) = first_two(tour)?;
    eventually(CONVERGENCE_TIMEOUT, || async {
        let left = stock(first).get("lamps").await?.counter();
        (left == regions).then_some(()).with_context(|| format!("{left} are left, not {regions}"))
    })
    .await?;
    stock(first).add("lamps", -regions).await.context("selling the rest")?;
    let refusal = stock(first).add("lamps", -1).await.err();
    let reason = refusal.as_ref().and_then(Error::reason);
    ensure!(reason == Some("COUNTER_INSUFFICIENT"), "the last sale returns {refusal:?}");
    Ok(format!(
        "of {} lamps, {regions} partitioned regions sold {} and refused more; after healing, {} sold \
         the rest, and not one more",
        DELIVERY * regions,
        (DELIVERY - 1) * regions,
        first.region
    ))
}

pub(super) fn held_by<'a>(sites: impl IntoIterator<Item = &'a Site>) -> proto::NamespacePolicy {
    let names = sites.into_iter().map(|site| site.region.clone()).collect();
    let regions = Some(proto::Holders { all: false, names });
    proto::NamespacePolicy { regions, ..Default::default() }
}

pub(super) async fn create(
    tour: &Tour,
    name: &str,
    rule: Rule,
    policy: proto::NamespacePolicy,
) -> anyhow::Result<()> {
    let (name, rule, policy) = (name.to_owned(), rule.into(), Some(policy));
    let namespace = proto::Namespace { name: name.clone(), rule, policy, ..Default::default() };
    let admin = first_two(tour)?.0.client.admin();
    admin.create(namespace, 0).await.with_context(|| format!("creating namespace {name}"))?;
    wait_until_finished(tour, &name).await
}

/// Waits until every region knows that all have carried out the policy.
async fn wait_until_finished(tour: &Tour, name: &str) -> anyhow::Result<()> {
    for site in &tour.sites {
        eventually(CONVERGENCE_TIMEOUT, || async {
            let status = site.client.admin().namespace_status(name).await;
            let status = status.map_err(|error| anyhow!("{name} in {}: {error}", site.region))?;
            let waits = status.regions.into_iter().flat_map(|region| region.waits_for);
            status.finished.then_some(()).with_context(|| waits.collect::<Vec<_>>().join("; "))
        })
        .await?;
    }
    Ok(())
}
