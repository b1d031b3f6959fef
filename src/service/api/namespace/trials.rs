//! The part of a dry run that tries a new schema or module on stored data.
//!
//! The catalog's home may not hold the namespace, so it asks a holder. Only numbers come back.

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{Actor, NamespaceId, RegionId};
use tombolo_proto::{
    internal::v1::{self as internal, holder_service_client::HolderServiceClient},
    v1 as pb,
};
use tombolo_shard::catalog::PolicyOutcome;
use tonic::{Request, Status};

use crate::{
    api::schema,
    edge::{
        gateway::{Gateway, RetrySafety, halfway_to},
        reason::Reason,
    },
    merge,
};

/// The setting that names an attachment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    Schema,
    Merge,
}

/// Tries an attachment in the first holder that responds, beginning with this region.
pub(super) async fn ask(
    gateway: &Gateway,
    outcome: &PolicyOutcome,
    (setting, content): (Setting, &Bytes),
    deadline: Instant,
) -> pb::Trial {
    let (topology, is_module) = (gateway.topology(), setting == Setting::Merge);
    let namespace = outcome.namespace.id.0;
    let message = internal::TryAttachmentRequest { namespace, content: content.clone(), is_module };
    let peers = topology.peers().into_iter().map(|peer| peer.id);
    let mut holders: Vec<_> = [topology.region].into_iter().chain(peers).collect();
    holders.retain(|&region| outcome.before.version.holds(region));
    let name = if is_module { "merge" } else { "schema" };
    let mut trial = pb::Trial { setting: name.to_owned(), ..Default::default() };
    let mut problem = "no region holds the namespace".to_owned();
    for region in holders {
        match ask_region(gateway, region, &message, halfway_to(deadline)).await {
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
    gateway: &Gateway,
    region: RegionId,
    message: &internal::TryAttachmentRequest,
    deadline: Instant,
) -> Result<internal::TryAttachmentResponse, Status> {
    if region == gateway.topology().region {
        return run(gateway, message, deadline).await;
    }
    let target = (region, gateway.topology().catalog_shard());
    let send = |channel, request: Request<internal::TryAttachmentRequest>| async move {
        HolderServiceClient::new(channel).try_attachment(request).await
    };
    gateway.call_region(target, message, RetrySafety::ReadOnly, deadline, send).await
}

/// `TryAttachment`. Chosen schemas could reveal values bit by bit, so only the region that decides
/// on the holders may ask.
pub(crate) async fn serve(
    gateway: &Gateway,
    caller: Actor,
    request: Request<internal::TryAttachmentRequest>,
) -> Result<internal::TryAttachmentResponse, Status> {
    let topology = gateway.topology();
    if caller.region != topology.catalog_home {
        let home = topology.region_name(topology.catalog_home);
        let text = format!("only the catalog's home `{home}` can ask for a trial");
        return Err(Reason::NotCatalogHome.status(text, &[("home", home)]));
    }
    run(gateway, request.get_ref(), gateway.call_options(&request).deadline).await
}

async fn run(
    gateway: &Gateway,
    message: &internal::TryAttachmentRequest,
    deadline: Instant,
) -> Result<internal::TryAttachmentResponse, Status> {
    let id = NamespaceId(message.namespace);
    let namespace = gateway.shards().catalog().current().with_id(id).cloned();
    let namespace = namespace
        .ok_or_else(|| Reason::NamespaceNotFound.status("the namespace has not arrived", &[]))?;
    gateway.require_all_held(id, deadline).await?;
    let (tried, failed, complete) = match message.is_module {
        true => merge::trial(gateway, &namespace, &message.content, deadline).await?,
        false => schema::trial(gateway, &namespace, &message.content, deadline).await?,
    };
    Ok(internal::TryAttachmentResponse { tried, failed, complete })
}
