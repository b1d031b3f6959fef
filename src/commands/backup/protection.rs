//! Whether a backup would be less protected than the data of its region.

use tombolo_backup::{Recipients, Target};
use tombolo_client::proto::GetClusterResponse;

use crate::consent::{Consent, Harm};
use crate::exit::Failure;
use crate::io::Io;

/// Whether the node that has answered encrypts its files. Only such nodes hold namespaces that require encryption.
pub(crate) fn is_encrypted(cluster: &GetClusterResponse) -> bool {
    cluster.nodes.iter().any(tombolo_health::is_encrypted)
}

/// Refuses to write the data of an encrypted node in the clear.
pub(super) fn check_exposure(
    cluster: &GetClusterResponse,
    recipients: &Recipients,
    consent: &Consent,
    io: &mut Io,
) -> Result<(), Failure> {
    if !recipients.is_empty() || !is_encrypted(cluster) {
        return Ok(());
    }
    let text = format!(
        "region {} encrypts its files, but without --encrypt-to its backup is not encrypted",
        cluster.region
    );
    consent.check(&[Harm::Exposure.of(text)], "written", io)
}

/// Says why the place does not count, if a reboot would lose its backups but not the region's data.
pub(super) fn volatile_text(
    cluster: &GetClusterResponse,
    target: &Target,
    place: &str,
) -> Option<String> {
    (cluster.data_on_disk && target.is_in_memory()).then(|| {
        format!("{place} is in memory, and is lost at a reboot; use a directory on a disk, or an object storage")
    })
}
