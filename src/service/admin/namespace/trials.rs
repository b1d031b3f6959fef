//! The part of a dry run that tries a new schema or module on stored data.
//!
//! The catalog's home may not hold the namespace, so it asks a holder. Only numbers come back.

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_control::PolicyOutcome;
use tombolo_core::RegionId;
use tombolo_data::values::Values;
use tombolo_edge::gateway::{RetrySafety, halfway_to};
use tombolo_peers::regions::HolderClient;
use tombolo_proto::{internal::v1 as internal, v1 as pb};
use tonic::Status;

/// The setting that names an attachment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    Schema,
    Merge,
}

/// Tries an attachment in the first holder that responds, beginning with this region.
pub(super) async fn ask(
    values: &Values,
    outcome: &PolicyOutcome,
    (setting, content): (Setting, &Bytes),
    deadline: Instant,
) -> pb::Trial {
    let (topology, is_module) = (values.gateway().topology(), setting == Setting::Merge);
    let namespace = outcome.namespace.id.0;
    let message = internal::TryAttachmentRequest { namespace, content: content.clone(), is_module };
    let peers = topology.peers().into_iter().map(|peer| peer.id);
    let mut holders: Vec<_> = [topology.region].into_iter().chain(peers).collect();
    holders.retain(|&region| outcome.before.version.holds(region));
    let name = if is_module { "merge" } else { "schema" };
    let mut trial = pb::Trial { setting: name.to_owned(), ..Default::default() };
    let mut problem = "no region holds the namespace".to_owned();
    for region in holders {
        match ask_region(values, region, &message, halfway_to(deadline)).await {
            Ok(internal::TryAttachmentResponse { tried, failed, complete }) => {
                let region = topology.region_name(region);
                trial = pb::Trial { region, tried, failed, complete, ..trial };
                return pb::Trial { summary: summary(setting, &trial), ..trial };
            }
            Err(status) => {
                problem = format!("{}: {}", topology.region_name(region), status.message())
            }
        }
    }
    pb::Trial { summary: format!("`{name}` was not tried on the stored data; {problem}"), ..trial }
}

fn summary(setting: Setting, trial: &pb::Trial) -> String {
    let pb::Trial { region, tried, failed, complete, .. } = trial;
    let tried = if *complete { tried.to_string() } else { format!("the first {tried}") };
    match setting {
        Setting::Schema => {
            format!("{failed} of {tried} stored values in {region} break the schema")
        }
        Setting::Merge => {
            format!("the merge function fails on {failed} of {tried} open conflicts in {region}")
        }
    }
}

async fn ask_region(
    values: &Values,
    region: RegionId,
    message: &internal::TryAttachmentRequest,
    deadline: Instant,
) -> Result<internal::TryAttachmentResponse, Status> {
    if region == values.gateway().topology().region {
        return values.try_attachment(message, deadline).await;
    }
    let target = (region, values.gateway().topology().catalog_shard());
    let send = async |mut client: HolderClient, request| client.try_attachment(request).await;
    values.regions().call_region(target, message, RetrySafety::ReadOnly, deadline, send).await
}
