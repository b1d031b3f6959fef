//! `ctl namespace status`, and `ctl namespace delete --wait`.

use std::time::Duration;

use tombolo_client::{Client, Error};

use super::{change, show};
use crate::{
    connection::Connection, ctl::waiting::Waiting, exit::Failure, io::Io, sink::STATE_NAMESPACE,
};

/// No namespace has this one.
const NO_ETAG: &str = "none";
/// The time for the search for sinks.
const SINKS_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn report(
    client: &Client,
    connection: &Connection,
    name: &str,
    waits: bool,
    io: &mut Io,
) -> Result<(), Failure> {
    let (admin, waiting) = (client.admin(), Waiting::new(connection).quick());
    let mut status =
        change::status_when(&admin, name, &waiting, |it| !waits || it.finished).await?;
    if let Some(namespace) = status.namespace.as_ref().filter(|_| !status.not_confirmed.is_empty())
    {
        status.not_confirmed.extend(unsealed_positions(client, &namespace.name).await);
    }
    show::status(&status, connection.format(io), &mut io.out)?;
    if waits && !status.finished { Err(change::unfinished(name, &status)) } else { Ok(()) }
}

/// Names the sinks that have left keys of a namespace in the usual state namespace. If that cannot be
/// read, the region's general remark on such positions remains.
async fn unsealed_positions(client: &Client, namespace: &str) -> Vec<String> {
    let state = client.namespace(STATE_NAMESPACE);
    let sinks = tokio::time::timeout(SINKS_TIMEOUT, tombolo_sink::status(&state, None)).await;
    let sinks = sinks.ok().and_then(Result::ok).unwrap_or_default().into_iter();
    let unsealed = sinks.filter(|it| it.namespace == namespace && it.has_plain_keys);
    let describe = |it: tombolo_sink::Status| {
        format!(
            "the sink `{}` has left keys in `{STATE_NAMESPACE}`, until that is erased, too",
            it.name
        )
    };
    unsealed.map(describe).collect()
}

/// Whether a namespace is gone for certain. Only the catalog's home knows that its name is not in use again, so this
/// sends it a deletion that cannot succeed.
pub(crate) async fn is_gone(client: &Client, name: &str) -> bool {
    let admin = client.admin();
    matches!(admin.get_namespace(name).await, Err(Error::NotFound { .. }))
        && matches!(
            admin.delete_namespace(name, Some(NO_ETAG.to_owned())).await,
            Err(Error::NotFound { .. })
        )
}
