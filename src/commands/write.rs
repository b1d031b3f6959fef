//! The common part of `put`, `delete`, `mutate`, `patch` and `commit`: request id, session, and errors
//! of unknown outcome.

use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::unbase64;
use crate::session_file::{SavedSession, SessionOptions};
use bytes::Bytes;
use tombolo_client::{Error, Keyspace, RequestId};

/// Options of all write commands.
#[derive(Clone, Debug, clap::Args)]
pub struct WriteOptions {
    /// Wait until this many other regions have applied the write
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub ack_regions: u32,
    /// Retry a write of unknown outcome within ten minutes; a request id is applied only once
    /// (CLIENT-NUMBER, from the error message)
    #[arg(long, value_name = "ID", value_parser = parse_request_id)]
    pub request_id: Option<RequestId>,
    #[command(flatten)]
    pub session: SessionOptions,
}

/// The condition of `put`, `delete` and `patch`.
#[derive(Clone, Debug, clap::Args)]
pub struct Unchanged {
    /// Write nothing, and exit with code 4, if the key has changed since the read with this context
    /// (base64, from get -o json)
    #[arg(long, value_name = "CONTEXT", value_parser = parse_unchanged, conflicts_with = "context_token")]
    pub if_unchanged: Option<Bytes>,
}

fn parse_unchanged(text: &str) -> Result<Bytes, String> {
    match unbase64(text) {
        Ok(context) if context.is_empty() => Err("the context is empty".to_owned()),
        result => result.map_err(|error| format!("not a context: {error}")),
    }
}

pub(crate) struct PendingWrite {
    pub(crate) keys: Keyspace,
    pub(crate) id: RequestId,
    session: SavedSession,
}

impl WriteOptions {
    pub(crate) async fn begin(
        &self,
        connection: &Connection,
        io: &Io,
    ) -> Result<PendingWrite, Failure> {
        let session = self.session.open()?;
        let (client, keys) = connection.connect(io, None).await?;
        let id = self.request_id.unwrap_or_else(|| client.next_request_id());
        Ok(PendingWrite { keys: session.apply_to(keys), id, session })
    }
}

impl PendingWrite {
    /// Waits for the reply and prints it. Saves the session if the write was applied, even if
    /// acknowledgements are missing.
    pub(crate) async fn finish<T>(
        self,
        write: impl IntoFuture<Output = Result<T, Error>>,
        io: &mut Io,
        print: impl FnOnce(&T, &mut Io) -> Result<Exit, Failure>,
    ) -> Result<Exit, Failure> {
        let reply = write.await;
        let applied = matches!(reply, Ok(_) | Err(Error::Deadline { dot: Some(_), .. }));
        let printed = match reply {
            Ok(reply) => print(&reply, io),
            Err(error)
                if error.outcome_unknown() && error.reason() != Some("REQUEST_ID_TOO_OLD") =>
            {
                Err(Failure::OutcomeUnknown { error, id: self.id })
            }
            Err(error) => Err(Failure::Remote(error)),
        };
        if applied { self.session.finish(printed, io) } else { printed }
    }
}

/// Parses `--context-token`.
pub(crate) fn parse_context(text: &str) -> Result<Bytes, Failure> {
    unbase64(text).map_err(|error| Failure::Usage(format!("--context-token: {error}")))
}

/// Parses the `--context-token` of a write. Without one, the context is empty.
pub(crate) fn optional_context(text: Option<&str>) -> Result<Bytes, Failure> {
    text.map_or(Ok(Bytes::new()), |text| require_context(parse_context(text)?))
}

/// Rejects an empty context, which would replace all versions.
pub(crate) fn require_context(context: Bytes) -> Result<Bytes, Failure> {
    if context.is_empty() {
        let text = "the context is empty; omit it to replace all versions";
        return Err(Failure::Usage(text.into()));
    }
    Ok(context)
}

/// Parses `--request-id`.
fn parse_request_id(text: &str) -> Result<RequestId, String> {
    let numbers = text.split_once('-').map(|(client, number)| (client.parse(), number.parse()));
    match numbers {
        Some((Ok(client), Ok(number))) => Ok(RequestId { client, number }),
        _ => Err("expected CLIENT-NUMBER, as in 4711-1".to_owned()),
    }
}

/// Formats a request id for `--request-id`.
pub(crate) fn show_request_id(id: &RequestId) -> String {
    format!("{}-{}", id.client, id.number)
}
