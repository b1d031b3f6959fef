//! Whether a backup or a dump would be less protected than the data of its region.

use tombolo_backup::{Recipients, Target};
use tombolo_client::{
    Client, Code, Consistency,
    proto::{GetClusterResponse, GetNamespaceRequest},
};

use crate::consent::{Consent, Harm};
use crate::exit::Failure;
use crate::io::Io;
use crate::read_level::ReadLevel;

/// Refuses to write the data of an encrypted node in the clear. Only such nodes hold namespaces that require encryption.
pub(super) fn check_exposure(
    cluster: &GetClusterResponse,
    recipients: &Recipients,
    consent: &Consent,
    io: &mut Io,
) -> Result<(), Failure> {
    let mut nodes = cluster.nodes.iter().filter_map(|node| node.encryption.as_ref());
    if !recipients.is_empty() || !nodes.any(|node| node.encrypted) {
        return Ok(());
    }
    let text = format!(
        "region {} encrypts its files, but without --encrypt-to its backup is not encrypted",
        cluster.region
    );
    consent.check(&[Harm::Exposure.of(text)], "written", io)
}

/// Refuses to dump a namespace that requires encryption into a file.
pub(crate) async fn check_dump(
    client: &Client,
    name: &str,
    level: ReadLevel,
    consent: &Consent,
    io: &mut Io,
) -> Result<(), Failure> {
    // The weaker levels work without a majority.
    let local =
        !matches!(level, ReadLevel::Global | ReadLevel::Regional(Consistency::Linearizable));
    let namespace = match client
        .admin()
        .read_namespace(GetNamespaceRequest { name: name.to_owned(), local })
        .await
    {
        // The scan says what is wrong.
        Err(error) if matches!(error.code(), Code::NotFound | Code::PermissionDenied) => {
            return Ok(());
        }
        namespace => namespace?,
    };
    if !namespace.policy.is_some_and(|policy| policy.require_encryption()) {
        return Ok(());
    }
    let text = format!(
        "namespace `{name}` requires encryption, but the file is not encrypted; pipe the dump into a program such as age"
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
