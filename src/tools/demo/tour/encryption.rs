//! The step about encryption at rest, for a demo whose nodes have keys.

use anyhow::{Context, ensure};

use super::Tour;
use crate::search::{files_with, region_has};

/// Writes a value, and searches the files of each region with and without the keys.
pub(super) async fn search_without_key(tour: &mut Tour) -> anyhow::Result<String> {
    let first = tour.sites.first().context("the demo has no region")?;
    let secret = format!("{:032x}", rand::random::<u128>());
    let others = u32::try_from(tour.sites.len() - 1)?;
    Tour::default_keys(first).put(tour.key("card"), secret.clone()).ack_regions(others).await?;

    let layout = tour.demo.layout();
    for site in &tour.sites {
        let region = &site.region;
        ensure!(
            region_has(layout, region, &secret)?,
            "no decrypted file in {region} has the value"
        );
    }
    for node in &layout.nodes {
        let found = files_with(&node.directory, None, &[&secret])?;
        ensure!(found.is_empty(), "the value is readable in {found:?}");
    }
    Ok(format!(
        "with the nodes' keys, a search finds the value in the files of every region; without them, \
         in no file of the {} nodes",
        layout.nodes.len()
    ))
}
