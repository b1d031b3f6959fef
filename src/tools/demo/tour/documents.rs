//! The step about documents that merge field by field.

use anyhow::{Context, ensure};
use tombolo_client::ConflictFilter;
use tombolo_client::proto::Rule;

use super::observe::wait_for_values;
use super::policies::{create, first_two, held_by};
use super::{Site, Tour};

const KEY: &str = "ada";
const ORIGINAL: &str = r#"{"address":{"city":"London"},"name":"Ada","phone":"555-0100"}"#;
const WITH_NEW_PHONE: &str = r#"{"address":{"city":"London"},"name":"Ada","phone":"555-0199"}"#;
const MOVE: &str = r#"{"address":{"city":"Oslo"}}"#;
const MOVED: &str = r#"{"address":{"city":"Oslo"},"name":"Ada","phone":"555-0100"}"#;
const MERGED: &str = r#"{"address":{"city":"Oslo"},"name":"Ada","phone":"555-0199"}"#;

/// Lets one region put a whole document, and another patch it, during a partition.
pub(super) async fn merge_edits(tour: &mut Tour) -> anyhow::Result<String> {
    let name = format!("{}-profiles", tour.prefix);
    create(tour, &name, Rule::Json, held_by(&tour.sites)).await?;
    let (first, second) = first_two(tour)?;
    let profiles = |site: &Site| site.client.namespace(name.clone());
    profiles(first).put(KEY, ORIGINAL).ack_regions(u32::try_from(tour.sites.len() - 1)?).await?;

    tour.partition_all();
    profiles(first).put(KEY, WITH_NEW_PHONE).await.context("changing the phone")?;
    profiles(second).patch(KEY, MOVE).await.context("changing the city")?;
    wait_for_values(first, &profiles(first), KEY, &[WITH_NEW_PHONE]).await?;
    wait_for_values(second, &profiles(second), KEY, &[MOVED]).await?;

    tour.heal();
    for site in &tour.sites {
        wait_for_values(site, &profiles(site), KEY, &[MERGED]).await?;
        let lost = site.client.conflicts(name.clone()).list(&ConflictFilter::default(), 1).await?;
        ensure!(lost.rows.is_empty(), "{} has dropped a value", site.region);
    }
    Ok(format!(
        "{} put the document with a new phone, and {} patched the city; all return {MERGED}",
        first.region, second.region
    ))
}
