//! The steps of the tour.
//!
//! Each step demonstrates one guarantee, and verifies it by reads in all regions. Steps share data
//! through [`Tour`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use futures::future::try_join_all;
use tombolo_client::proto::{Link, LinkPhase, Membership, Region, Rule, value};
use tombolo_client::{Client, ConflictFilter, Consistency, Error, WriteOutcome};

use super::access::refuse_without_grant;
use super::documents::merge_edits;
use super::encryption::search_without_key;
use super::growth::{grow_region, lose_zone};
use super::load::Load;
use super::observe::{
    CONVERGENCE_TIMEOUT, Content, content, difference, eventually, same_values, show, wait_for_all,
    wait_for_values,
};
use super::policies::{keep_in_one_region, never_oversell, sell_seat_once};
use super::thin_link::pass_backlog;
use super::undo::undo_bad_job;
use super::{Run, Site, Step, Tour};
use crate::demo::READY_TIMEOUT;
use crate::extra_region::ExtraRegion;
use crate::layout::{CHANGE_LOG_BYTES, Shape};

/// Time for which data must not cross a partition.
const LEAK_TIME: Duration = Duration::from_millis(500);
/// Maximum time until a region accepts writes again after losing a leader.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// Required acknowledgements per writer after a fault: enough to cover every shard.
const ACKS_AFTER_FAULT: u64 = 20;
const WRITERS: usize = 8;
/// Deadline of the read that a new region rejects, because it has no data.
const NEW_REGION_DEADLINE: Duration = Duration::from_secs(3);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The steps of a tour. Access control and encrypted files add one each.
pub(super) fn all(shape: &Shape) -> Vec<Step<Tour>> {
    fn step(title: &'static str, run: Run<Tour>) -> Step<Tour> {
        Step { title, run }
    }
    let mut steps = vec![
        step("a write in one region can be read in the others", |t| Box::pin(replicate_write(t))),
        step("a session token gives read-your-writes in any region", |t| {
            Box::pin(read_own_writes(t))
        }),
        step("partitioned regions accept writes; siblings keep both", |t| {
            Box::pin(keep_siblings(t))
        }),
        step("partitioned regions accept writes; last-writer-wins picks one winner", |t| {
            Box::pin(keep_last_write(t))
        }),
        step("the value that lost is in every region's ledger, and can be restored", |t| {
            Box::pin(restore_loser(t))
        }),
        step("a counter stays exact when partitioned regions add to it and reset it", |t| {
            Box::pin(count_in_partitions(t))
        }),
        step("a key deleted during a partition stays deleted", |t| {
            Box::pin(delete_in_partition(t))
        }),
        step("on a thin link, a small write passes a backlog", |t| Box::pin(pass_backlog(t))),
        step("a region too far behind for the change log catches up by repair", |t| {
            Box::pin(repair_isolated_region(t))
        }),
        step("data with a residency policy stays in its region", |t| {
            Box::pin(keep_in_one_region(t))
        }),
        step("a seat is sold once, also across a failover", |t| Box::pin(sell_seat_once(t))),
        step("stock is not oversold during a partition", |t| Box::pin(never_oversell(t))),
        step("two edits of one document during a partition are both kept", |t| {
            Box::pin(merge_edits(t))
        }),
        step("a bad job is undone, and later writes stay", |t| Box::pin(undo_bad_job(t))),
        step("a new region joins under load and gets all data", |t| Box::pin(add_region(t))),
        step("an atomic commit is never visible in part", |t| Box::pin(commit_atomically(t))),
        step("killing a leader under load loses no acknowledged write", |t| {
            Box::pin(kill_leader(t))
        }),
        step("killing every process at once loses no acknowledged write", |t| {
            Box::pin(kill_all_nodes(t))
        }),
        step("all regions hold the same data", |t| Box::pin(compare_regions(t))),
        step("a region grows from three nodes to six under load, and each stores less", |t| {
            Box::pin(grow_region(t))
        }),
        step("losing a zone under load loses no acknowledged write", |t| Box::pin(lose_zone(t))),
    ];
    if shape.encrypts_files {
        let search = step("without its key, the files of a node reveal no value", |t| {
            Box::pin(search_without_key(t))
        });
        steps.insert(1, search);
    }
    if shape.secure {
        let refuse = step("an application can do only what its grants allow", |t| {
            Box::pin(refuse_without_grant(t))
        });
        // After the write that the application may read.
        steps.insert(1, refuse);
    }
    steps
}

async fn replicate_write(tour: &mut Tour) -> anyhow::Result<String> {
    let (home, others) = home_and_others(tour)?;
    let key = tour.key("greeting");
    let start = Instant::now();
    Tour::default_keys(home)
        .put(&key, "hello")
        .await
        .with_context(|| format!("writing in {}", home.region))?;
    let write_time = start.elapsed();
    let mut read_times = Vec::new();
    for site in others {
        wait_for_values(site, &Tour::default_keys(site), &key, &["hello"]).await?;
        read_times.push(format!("{} after {} ms", site.region, start.elapsed().as_millis()));
    }
    Ok(format!(
        "written in {} in {} ms; read in {}",
        home.region,
        write_time.as_millis(),
        read_times.join(", ")
    ))
}

async fn read_own_writes(tour: &mut Tour) -> anyhow::Result<String> {
    const ROUNDS: usize = 5;
    let (home, others) = home_and_others(tour)?;
    let mut slowest = Duration::ZERO;
    for round in 0..ROUNDS {
        for site in others {
            let key = tour.key(&format!("session-{}", site.region));
            let value = format!("round {round}");
            let session = home.client.session();
            Tour::default_keys(home).put(&key, &value).session(&session).await?;
            let start = Instant::now();
            let got = Tour::default_keys(site)
                .get(&key)
                .consistency(Consistency::Causal)
                .session(&session)
                .deadline(CONVERGENCE_TIMEOUT)
                .await
                .with_context(|| format!("causal read in {}", site.region))?;
            slowest = slowest.max(start.elapsed());
            ensure!(
                same_values(&got, &[&value]),
                "the first causal read of {key} in {} shows {}, not {value:?}",
                site.region,
                show(&got)
            );
        }
    }
    Ok(format!(
        "{} first reads in other regions returned the write; slowest {} ms",
        ROUNDS * others.len(),
        slowest.as_millis()
    ))
}

async fn keep_siblings(tour: &mut Tour) -> anyhow::Result<String> {
    create_namespace(tour, &tour.siblings_namespace, Rule::Siblings).await?;
    let key = tour.key("cart");
    let (home, _) = home_and_others(tour)?;
    tour.sibling_keys(home).put(&key, "empty").await?;
    wait_everywhere(tour, &tour.siblings_namespace, &key, &["empty"]).await?;

    tour.partition_all();
    let slowest = write_in_two_regions(tour, &key, true).await?;
    tokio::time::sleep(LEAK_TIME).await;
    for (index, site) in tour.sites.iter().enumerate() {
        let own = value_of(site);
        let expected = if index < 2 { &*own } else { "empty" };
        let got = tour.sibling_keys(site).get(&key).await?;
        ensure!(
            same_values(&got, &[expected]),
            "during the partition, {} returns {}, not {expected:?}",
            site.region,
            show(&got)
        );
    }

    tour.heal();
    let values = [value_of(&tour.sites[0]), value_of(&tour.sites[1])];
    wait_everywhere(tour, &tour.siblings_namespace, &key, &[&values[0], &values[1]]).await?;

    let resolver = tour.sites.last().context("no region")?;
    let both = tour.sibling_keys(resolver).get(&key).await?;
    tour.sibling_keys(resolver).put(&key, "both").context(&both.context).await?;
    wait_everywhere(tour, &tour.siblings_namespace, &key, &["both"]).await?;
    Ok(format!(
        "both writes acknowledged within {} ms during the partition; after healing, {} regions \
         return both versions; one write with their context, in {}, resolved them in all regions",
        slowest.as_millis(),
        tour.sites.len(),
        resolver.region
    ))
}

async fn keep_last_write(tour: &mut Tour) -> anyhow::Result<String> {
    let key = tour.key("profile");
    tour.partition_all();
    let slowest = write_in_two_regions(tour, &key, false).await?;
    tokio::time::sleep(LEAK_TIME).await;
    for site in &tour.sites[..2] {
        check_during_partition(site, &key, &value_of(site)).await?;
    }

    tour.heal();
    let candidates = [value_of(&tour.sites[0]), value_of(&tour.sites[1])];
    let winner = eventually(CONVERGENCE_TIMEOUT, || async {
        let reads = tour.sites.iter().map(|site| async {
            let got = Tour::default_keys(site).get(&key).await;
            got.map_err(|error| anyhow!("reading in {}: {error}", site.region))
        });
        let reads = try_join_all(reads).await?;
        let values = || reads.iter().map(show).collect::<Vec<_>>().join(", ");
        let dots: Vec<_> = reads.iter().flat_map(|got| &got.versions).map(|v| v.dot).collect();
        let is_equal = dots.len() == reads.len() && dots.windows(2).all(|pair| pair[0] == pair[1]);
        match reads.iter().find_map(|got| got.value()) {
            Some(value) if is_equal => Ok(String::from_utf8_lossy(value).into_owned()),
            Some(_) | None => bail!("the regions return {}", values()),
        }
    })
    .await?;
    ensure!(candidates.contains(&winner), "the winner {winner:?} was never written");
    Ok(format!(
        "both writes acknowledged within {} ms during the partition; after healing, {} regions \
         return {winner:?}",
        slowest.as_millis(),
        tour.sites.len()
    ))
}

/// Restores the value that lost in [`keep_last_write`].
async fn restore_loser(tour: &mut Tour) -> anyhow::Result<String> {
    let key = tour.key("profile");
    let filter = &ConflictFilter { key_prefix: key.clone().into(), ..ConflictFilter::default() };
    let ids = try_join_all(tour.sites.iter().map(|site| {
        eventually(CONVERGENCE_TIMEOUT, move || async move {
            let list = site.client.conflicts("default").list(filter, 2).await;
            let rows = list.map_err(|error| anyhow!("listing in {}: {error}", site.region))?.rows;
            ensure!(rows.len() == 1, "{} lists {} conflicts, not 1", site.region, rows.len());
            Ok(rows[0].id.clone())
        })
    }))
    .await?;
    let id = &ids[0];
    ensure!(ids.iter().all(|other| other == id), "the regions have different ids for it: {ids:?}");

    let (home, _) = home_and_others(tour)?;
    let ledger = home.client.conflicts("default");
    let shown = ledger.get(id).await?;
    let loser =
        shown.conflict.and_then(|conflict| conflict.loser).context("the conflict has no loser")?;
    let lost = match loser.value.and_then(|value| value.kind) {
        Some(value::Kind::Data(data)) => String::from_utf8_lossy(&data).into_owned(),
        other => bail!("the loser of {id} is not plain data: {other:?}"),
    };
    ledger.restore(id, shown.context).await?;
    wait_everywhere(tour, "default", &key, &[&lost]).await?;
    Ok(format!(
        "conflict {id} in {} regions; after the restore in {}, all return {lost:?}",
        ids.len(),
        home.region
    ))
}

async fn count_in_partitions(tour: &mut Tour) -> anyhow::Result<String> {
    const ADDITIONS: i64 = 50;
    let namespace = format!("{}-counts", tour.prefix);
    create_namespace(tour, &namespace, Rule::Counter).await?;
    let keys = |site: &Site| site.client.namespace(namespace.clone());
    let wait_for_sum = |expected: i64| {
        let keys = &keys;
        try_join_all(tour.sites.iter().map(move |site| {
            eventually(CONVERGENCE_TIMEOUT, move || async move {
                let got = keys(site).get("visits").await;
                let sum =
                    got.map_err(|error| anyhow!("reading in {}: {error}", site.region))?.counter();
                ensure!(sum == expected, "{} returns {sum}, not {expected}", site.region);
                Ok(())
            })
        }))
    };

    tour.partition_all();
    for site in &tour.sites {
        for number in 1..=ADDITIONS {
            let outcome = keys(site).add("visits", 1).await?;
            ensure!(
                outcome.sum == Some(number),
                "during the partition, addition {number} in {} returned {:?}",
                site.region,
                outcome.sum
            );
        }
    }
    tour.heal();
    let regions = i64::try_from(tour.sites.len())?;
    wait_for_sum(ADDITIONS * regions).await?;

    // A reset removes only the additions that its region has applied; concurrent ones remain.
    tour.partition_all();
    let (home, others) = home_and_others(tour)?;
    keys(home).delete("visits").await?;
    for site in others {
        keys(site).add("visits", 7).await?;
    }
    tour.heal();
    wait_for_sum(7 * (regions - 1)).await?;
    Ok(format!(
        "{ADDITIONS} additions in each of {regions} partitioned regions result in {}; after a \
         reset in {}, only concurrent ones remain: {} in all regions",
        ADDITIONS * regions,
        tour.sites[0].region,
        7 * (regions - 1)
    ))
}

async fn delete_in_partition(tour: &mut Tour) -> anyhow::Result<String> {
    let key = tour.key("deleted");
    let (home, others) = home_and_others(tour)?;
    Tour::default_keys(home).put(&key, "still here").await?;
    wait_everywhere(tour, "default", &key, &["still here"]).await?;

    tour.partition_all();
    Tour::default_keys(home).delete(&key).await?;
    for site in others {
        let keys = Tour::default_keys(site);
        keys.put(tour.key(&format!("other-{}", site.region)), "concurrent").await?;
        check_during_partition(site, &key, "still here").await?;
    }

    tour.heal();
    wait_everywhere(tour, "default", &key, &[]).await?;
    for site in &tour.sites {
        for other in others {
            let other_key = tour.key(&format!("other-{}", other.region));
            wait_for_values(site, &Tour::default_keys(site), &other_key, &["concurrent"]).await?;
        }
        let got = Tour::default_keys(site).get(&key).await?;
        ensure!(
            got.versions.is_empty(),
            "the deleted key reappeared in {}: {}",
            site.region,
            show(&got)
        );
    }
    let verified = format!(
        "deleted in {} while {} regions still had it; deleted in all regions after healing",
        home.region,
        others.len()
    );
    tour.deleted.push(key);
    Ok(verified)
}

async fn repair_isolated_region(tour: &mut Tour) -> anyhow::Result<String> {
    // Several times the size of the change log, in every shard.
    const WRITES: usize = 400;
    const VALUE_BYTES: usize = 8 << 10;
    let (home, others) = home_and_others(tour)?;
    let isolated = others.last().context("too few regions")?;
    let deleted = tour.key("deleted-while-isolated");
    Tour::default_keys(home).put(&deleted, "still here").await?;
    wait_for_values(isolated, &Tour::default_keys(isolated), &deleted, &["still here"]).await?;

    tour.isolate(isolated)?;
    let mut written = BTreeMap::new();
    let keys = Tour::default_keys(home);
    for number in 0..WRITES {
        let value = format!("{number} ").repeat(VALUE_BYTES / 5);
        written.insert(tour.key(&format!("missed-{number}")), value);
    }
    let entries: Vec<(&String, &String)> = written.iter().collect();
    for batch in entries.chunks(WRITERS) {
        try_join_all(batch.iter().map(|&(key, value)| keys.put(key, value).into_future())).await?;
    }
    keys.delete(&deleted).await?;
    let added = tour.key("written-while-isolated");
    Tour::default_keys(isolated).put(&added, "kept").await?;
    eventually(CONVERGENCE_TIMEOUT, || async {
        let links = home.client.admin().list_links(Some(&isolated.region)).await;
        let links = links.map_err(|error| anyhow!("links of {}: {error}", home.region))?;
        if let Some(node) = links.unreachable.first() {
            bail!("links of {}: {node} does not respond", home.region);
        }
        let links = links.links;
        let log_bytes: u64 = links.iter().map(|link| link.unacknowledged_bytes).sum();
        let shards = links.iter().filter(|link| link.namespace == "default").count() as u64;
        // The limit applies per shard and namespace; the values have more than 3 MB in total.
        if log_bytes <= (shards + 2) * CHANGE_LOG_BYTES {
            return Ok(());
        }
        bail!("the change log for {} still has {log_bytes} bytes", isolated.region)
    })
    .await?;

    // A repair can begin and end between two polls, so those that have ended count, too.
    let before = isolated.client.admin().list_links(None).await?;
    let id = |it: &Link| (it.peer_region.clone(), it.namespace.clone(), it.shard, it.node_id);
    let repairs: BTreeMap<_, _> = before.links.iter().map(|it| (id(it), it.repairs_done)).collect();
    let has_repaired = |link: &Link| {
        link.phase() == LinkPhase::Repairing
            || link.repairs_done > repairs.get(&id(link)).copied().unwrap_or_default()
    };
    let start = Instant::now();
    tour.heal();
    let repaired = async {
        loop {
            let links = isolated.client.admin().list_links(None).await?.links;
            if links.iter().any(has_repaired) {
                return anyhow::Ok(());
            }
            tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(CONVERGENCE_TIMEOUT, repaired)
        .await
        .with_context(|| format!("no link of {} has repaired", isolated.region))??;
    wait_for_all(isolated, &written).await?;
    let duration = start.elapsed();
    for site in &tour.sites {
        wait_for_values(site, &Tour::default_keys(site), &deleted, &[]).await?;
        wait_for_values(site, &Tour::default_keys(site), &added, &["kept"]).await?;
    }
    let (home, isolated) = (home.region.clone(), isolated.region.clone());
    tour.deleted.push(deleted);
    Ok(format!(
        "{home} wrote {WRITES} values and trimmed its change log while {isolated} was isolated; a \
         repair copied them {:.1} s after healing; a deleted key stayed deleted, and a write that \
         only {isolated} had was kept",
        duration.as_secs_f64()
    ))
}

async fn commit_atomically(tour: &mut Tour) -> anyhow::Result<String> {
    const COMMITS: usize = 10;
    const PARTS: usize = 3;
    let (home, others) = home_and_others(tour)?;
    for commit in 0..COMMITS {
        // Keys with the same tag in braces share a shard.
        let parts: Vec<String> =
            (0..PARTS).map(|part| tour.key(&format!("{{order-{commit}}}/part-{part}"))).collect();
        let mut request = Tour::default_keys(home).commit().check_absent(&parts[0]);
        for part in &parts {
            request = request.put(part, "ordered");
        }
        let outcome = request.await.with_context(|| format!("commit in {}", home.region))?;
        ensure!(outcome.committed, "a commit on absent keys was not applied");
        let repeated = Tour::default_keys(home)
            .commit()
            .check_absent(&parts[0])
            .put(&parts[0], "ordered twice")
            .await?;
        ensure!(!repeated.committed, "a commit with a failed check was applied");
        for site in others {
            let keys = Tour::default_keys(site);
            // As soon as any part is visible, reads must return all parts.
            wait_for_values(site, &keys, &parts[commit % PARTS], &["ordered"]).await?;
            for got in keys.batch_get(&parts).await? {
                ensure!(
                    same_values(&got, &["ordered"]),
                    "in {}, a commit is only partly visible: {} returns {}",
                    site.region,
                    String::from_utf8_lossy(&got.key),
                    show(&got)
                );
            }
        }
    }
    Ok(format!(
        "{COMMITS} commits of {PARTS} keys; whenever one key of a commit was visible, all were"
    ))
}

async fn kill_leader(tour: &mut Tour) -> anyhow::Result<String> {
    let (home, _) = home_and_others(tour)?;
    let home = home.clone();
    let load = Load::start(&Tour::default_keys(&home), &tour.key("load"), WRITERS);
    tokio::time::sleep(tour.load).await;

    let (victim, led) = busiest_leader(tour, &home).await?;
    tour.demo.fleet().kill(&victim).await?;
    tour.processes_killed += 1;
    let killed = Instant::now();
    wait_for_writers(&load, &victim).await?;
    let resumed = killed.elapsed();
    tokio::time::sleep(tour.load).await;

    let report = load.finish().await?;
    ensure!(!report.acknowledged.is_empty(), "no write was acknowledged");
    wait_for_all(&home, &report.acknowledged).await?;
    tour.demo.restart(&victim).await?;
    for site in &tour.sites {
        wait_for_all(site, &report.acknowledged).await?;
    }
    let writes = report.acknowledged.len();
    tour.acknowledged.extend(report.acknowledged);
    Ok(format!(
        "killed {victim}, leader of {led} shards; longest pause of a writer {:.1} s; all resumed \
         within {:.1} s; {writes} acknowledged writes found in every region, {} not acknowledged",
        report.longest_gap.as_secs_f64(),
        resumed.as_secs_f64(),
        report.not_acknowledged
    ))
}

/// Waits until all writers make progress again after `victim` was killed.
pub(super) async fn wait_for_writers(load: &Load, victim: &str) -> anyhow::Result<()> {
    let before = load.progress();
    // The limit applies to each write, so that a slow machine passes, too.
    for acks in 1..=ACKS_AFTER_FAULT {
        eventually(FAILOVER_TIMEOUT, || async {
            let progress = load.progress().into_iter().zip(&before);
            let stuck = progress.filter(|&(now, before)| now < before + acks).count();
            let writers = before.len();
            ensure!(stuck == 0, "{stuck} of {writers} writers are stuck since {victim} was killed");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn kill_all_nodes(tour: &mut Tour) -> anyhow::Result<String> {
    let loads: Vec<Load> = tour
        .sites
        .iter()
        .map(|site| {
            let prefix = tour.key(&format!("crash-{}", site.region));
            Load::start(&Tour::default_keys(site), &prefix, 2)
        })
        .collect();
    tokio::time::sleep(tour.load).await;
    // On a busy machine, the first write can take longer than that.
    eventually(FAILOVER_TIMEOUT, || async {
        let has_written = |load: &Load| load.progress().iter().any(|&writes| writes > 0);
        loads.iter().all(has_written).then_some(()).context("a region acknowledged no write")
    })
    .await?;
    tour.demo.fleet().kill_all().await?;
    tour.processes_killed += tour.demo.layout().nodes.len();
    let mut acknowledged = BTreeMap::new();
    for load in loads {
        let report = load.finish().await?;
        acknowledged.extend(report.acknowledged);
    }

    let start = Instant::now();
    tour.demo.fleet().start_all().await?;
    tour.demo.wait_ready(READY_TIMEOUT).await?;
    let ready = start.elapsed();
    let writes = acknowledged.len();
    tour.acknowledged.extend(acknowledged);
    for site in &tour.sites {
        wait_for_all(site, &tour.acknowledged).await?;
    }
    Ok(format!(
        "{} processes ready again after {:.1} s; {writes} writes acknowledged just before, and \
         all earlier ones, found in every region",
        tour.demo.layout().nodes.len(),
        ready.as_secs_f64()
    ))
}

async fn compare_regions(tour: &mut Tour) -> anyhow::Result<String> {
    let mut compared = 0;
    for namespace in ["default", &tour.siblings_namespace] {
        compared += eventually(CONVERGENCE_TIMEOUT, || async {
            let scans = tour.sites.iter().map(|site| async {
                let content = content(&site.client.namespace(namespace)).await;
                content.map_err(|error| anyhow!("scanning {namespace} in {}: {error}", site.region))
            });
            let contents: Vec<Content> = try_join_all(scans).await?;
            let sites = tour.sites.iter().zip(&contents).collect::<Vec<_>>();
            for pair in sites.windows(2) {
                let ((a, content_a), (b, content_b)) = (pair[0], pair[1]);
                if let Some(difference) = difference(a, content_a, b, content_b) {
                    bail!("{namespace}: {difference}");
                }
            }
            Ok(contents.first().map_or(0, |content| content.len()))
        })
        .await?;
    }
    ensure!(compared >= tour.acknowledged.len(), "a scan returns fewer keys than were written");
    for site in &tour.sites {
        for key in &tour.deleted {
            let got = Tour::default_keys(site).get(key).await?;
            ensure!(got.versions.is_empty(), "{key} reappeared in {}", site.region);
        }
    }
    tour.keys_compared = compared;
    Ok(format!(
        "{compared} keys of 2 namespaces have the same versions in {} regions; the deleted key is \
         still deleted",
        tour.sites.len()
    ))
}

async fn add_region(tour: &mut Tour) -> anyhow::Result<String> {
    let (home, others) = home_and_others(tour)?;
    let (home, others) = (&home.clone(), others.to_vec());
    let admin = home.client.admin();
    let regions = admin.list_regions().await?.regions;
    let highest = regions.iter().map(|region| region.number).max().unwrap_or_default();
    let number = u16::try_from(highest + 1).context("no region number is available")?;
    let name = format!("extra-{number}");
    let extra_region = ExtraRegion::start(&tour.demo, &name, number, 1).await?;
    let config = extra_region.layout().client_config(&name, CONVERGENCE_TIMEOUT);
    let client = Client::connect(config).await.context("connecting to the new region")?;
    let read = client.namespace("default").get("anything").deadline(NEW_REGION_DEADLINE).await;
    ensure!(read.is_err(), "a region without data served a read");

    let load = Load::start(&Tour::default_keys(home), &tour.key("joining"), 2);
    let start = Instant::now();
    admin.add_region(&name, u32::from(number), extra_region.links()).await?;
    let is_active = |regions: Vec<Region>| {
        regions.iter().any(|it| it.name == name && it.membership() == Membership::Active)
    };
    eventually(CONVERGENCE_TIMEOUT, || async {
        let regions = admin.list_regions().await?.regions;
        if is_active(regions) { Ok(()) } else { bail!("{name} is not active") }
    })
    .await?;
    let duration = start.elapsed();
    let report = load.finish().await?;
    ensure!(!report.acknowledged.is_empty(), "no write was acknowledged while {name} joined");

    let site = Site { region: name.clone(), client };
    let new_key = tour.key("from-new-region");
    Tour::default_keys(&site).put(&new_key, "hello").await.context("writing in the new region")?;
    for other in std::iter::once(home).chain(&others) {
        wait_for_values(other, &Tour::default_keys(other), &new_key, &["hello"]).await?;
    }
    let compared = eventually(CONVERGENCE_TIMEOUT, || async {
        let mut contents = Vec::new();
        for site in [home, &site] {
            let content = content(&Tour::default_keys(site)).await;
            contents.push(content.map_err(|error| anyhow!("{}: {error}", site.region))?);
        }
        match difference(home, &contents[0], &site, &contents[1]) {
            Some(difference) => bail!(difference),
            None => Ok(contents[0].len()),
        }
    })
    .await?;

    admin.remove_region(&name).await?;
    extra_region.stop().await;
    for node in extra_region.nodes() {
        std::fs::remove_dir_all(&node.directory).ok();
    }
    tour.acknowledged.extend(report.acknowledged);
    Ok(format!(
        "{name} had all {compared} keys and accepted writes {:.1} s after it was added, while {} \
         kept writing; then it was removed",
        duration.as_secs_f64(),
        home.region
    ))
}

pub(super) fn home_and_others(tour: &Tour) -> anyhow::Result<(&Site, &[Site])> {
    tour.sites.split_first().filter(|(_, others)| !others.is_empty()).context("too few regions")
}

async fn wait_everywhere(
    tour: &Tour,
    name: &str,
    key: &str,
    values: &[&str],
) -> anyhow::Result<()> {
    for site in &tour.sites {
        wait_for_values(site, &site.client.namespace(name), key, values).await?;
    }
    Ok(())
}

async fn check_during_partition(site: &Site, key: &str, expected: &str) -> anyhow::Result<()> {
    let got = Tour::default_keys(site).get(key).await?;
    let region = &site.region;
    ensure!(
        same_values(&got, &[expected]),
        "during the partition, {region} returns {}",
        show(&got)
    );
    Ok(())
}

/// A value that differs between regions.
fn value_of(site: &Site) -> String {
    format!("from {}", site.region)
}

/// Writes one key in the first two regions. With `context`, each write replaces the versions of its
/// region. Returns the duration of the slower write.
async fn write_in_two_regions(tour: &Tour, key: &str, context: bool) -> anyhow::Result<Duration> {
    let mut slowest = Duration::ZERO;
    for site in &tour.sites[..2] {
        let keys = if context { tour.sibling_keys(site) } else { Tour::default_keys(site) };
        let mut put = keys.put(key, value_of(site));
        if context {
            put = put.context(keys.get(key).await?.context);
        }
        let start = Instant::now();
        let _: WriteOutcome = put
            .await
            .with_context(|| format!("writing in {} during the partition", site.region))?;
        slowest = slowest.max(start.elapsed());
    }
    Ok(slowest)
}

/// Creates a namespace, and waits until every region has it.
async fn create_namespace(tour: &Tour, name: &str, rule: Rule) -> anyhow::Result<()> {
    let (home, _) = home_and_others(tour)?;
    home.client
        .admin()
        .create_namespace(name, rule)
        .await
        .with_context(|| format!("creating namespace {name} in {}", home.region))?;
    for site in &tour.sites {
        eventually(CONVERGENCE_TIMEOUT, || async {
            let namespace = site.client.admin().get_namespace(name).await;
            namespace.map(drop).map_err(|error| anyhow!("no {name} in {}: {error}", site.region))
        })
        .await?;
    }
    Ok(())
}

/// Returns the node that leads the most shards of a region, and their number.
async fn busiest_leader(tour: &Tour, site: &Site) -> anyhow::Result<(String, usize)> {
    let cluster = match site.client.cluster().await {
        Ok(cluster) => cluster,
        Err(error @ Error::Unavailable { .. }) => {
            return Err(error).context("no node reports the leaders");
        }
        Err(error) => return Err(error.into()),
    };
    let mut led = BTreeMap::<u64, usize>::new();
    for leader in cluster.leaders.iter().filter(|leader| leader.leader_node_id != 0) {
        *led.entry(leader.leader_node_id).or_default() += 1;
    }
    let Some((node_id, shards)) = led.into_iter().max_by_key(|(_, shards)| *shards) else {
        bail!("no shard in {} has a leader", site.region);
    };
    let node = tour.demo.layout().nodes_of(&site.region).find(|node| node.node_id == node_id);
    let node = node.with_context(|| format!("{} has no node {node_id}", site.region))?;
    Ok((node.name.clone(), shards))
}
