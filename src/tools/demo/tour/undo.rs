//! The step that undoes a bad job, with the commands of the runbook.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, bail, ensure};
use tokio::process::Command;
use tombolo_client::proto::Rule;

use super::observe::{CONVERGENCE_TIMEOUT, eventually, wait_for_values};
use super::policies::{create, held_by};
use super::{Site, Tour};
use crate::demo::own_command;

const CARTS: usize = 20;
/// Times of a continuous backup can be restored from the second after its full backup on.
const ROUNDING: Duration = Duration::from_millis(1100);

/// A job in one region overwrites, deletes and creates keys, while an application writes in another.
pub(super) async fn undo_bad_job(tour: &mut Tour) -> anyhow::Result<String> {
    let name = format!("{}-carts", tour.prefix);
    create(tour, &name, Rule::Lww, held_by(&tour.sites)).await?;
    let [first, second, ..] = &tour.sites[..] else { bail!("too few regions") };
    let carts = |site: &Site| site.client.namespace(name.clone());
    let others = u32::try_from(tour.sites.len() - 1)?;
    for number in 0..CARTS {
        carts(first).put(format!("cart-{number}"), "tea").await?;
    }
    carts(first).put("last", "tea").ack_regions(others).await?;

    let layout = tour.demo.layout();
    let place = tempfile::tempdir_in(&layout.data_dir)?;
    let endpoints = Vec::from_iter(layout.nodes_of(&first.region).map(|it| it.client.to_string()));
    let connected = |words: &[&str]| {
        let mut command = own_command(tour.demo.program());
        command.args(words).args(["-e", &endpoints.join(",")]);
        for (option, value) in layout.certificates.iter().flat_map(|it| it.options(&first.region)) {
            command.arg(option).arg(value);
        }
        command
    };
    let command = |words: &[&str], options: &[&str]| {
        let mut command = connected(words);
        command.arg(place.path()).args(options);
        command
    };
    let mut follow =
        command(&["backup", "follow"], &["--interval", "500ms", "--accept", "exposure"]);
    let mut follower = follow.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    eventually(CONVERGENCE_TIMEOUT, || async {
        let list = json_of(command(&["backup", "list"], &[])).await?;
        let period = list["backups"][0].get("restorable");
        period.map(drop).context("the continuous backup has not begun")
    })
    .await?;
    tokio::time::sleep(ROUNDING).await;

    let since = humantime::format_rfc3339_millis(std::time::SystemTime::now()).to_string();
    for number in 1..CARTS {
        carts(second).put(format!("cart-{number}"), "garbage").await?;
    }
    carts(second).delete("cart-0").await?;
    carts(second).put("stray", "garbage").ack_regions(others).await?;
    carts(first).put("cart-1", "coffee").await?;

    let selection = ["-n", &name, "--since", &since, "--origin", &second.region];
    let preview = json_of(command(&["undo"], &selection)).await?;
    let plan = preview["plan"].as_str().context("the preview has no plan")?;
    let outcome = json_of(command(&["undo"], &["--apply", plan])).await?;
    follower.kill().await?;
    // Otherwise, the demo's alerts would miss the follower.
    let forgotten = connected(&["backup", "follow", "--forget"]).output().await?;
    ensure!(forgotten.status.success(), "{}", String::from_utf8_lossy(&forgotten.stderr));
    for site in &tour.sites {
        wait_for_values(site, &carts(site), "stray", &[]).await?;
        for number in 0..CARTS {
            let expected = if number == 1 { "coffee" } else { "tea" };
            wait_for_values(site, &carts(site), &format!("cart-{number}"), &[expected]).await?;
        }
    }
    Ok(format!(
        "a job in {} made {} bad writes; `tombolo undo` repaired {} keys in all regions, and kept a later write of {}",
        second.region, preview["writes"], outcome["written"], first.region
    ))
}

async fn json_of(mut command: Command) -> anyhow::Result<serde_json::Value> {
    let output = command.args(["-o", "json"]).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(serde_json::from_slice(&output.stdout)?)
}
