//! The question before a namespace is deleted.

use std::io::{BufRead, BufReader, IsTerminal, Read, Write};

use tombolo_client::Client;
use tombolo_core::catalog::DEFAULT_NAME;

use super::show_size;
use crate::exit::Failure;
use crate::io::Io;

const ANSWER_BYTES_MAX: u64 = 1024;

/// If all standard streams are a terminal, asks for the namespace's name, and returns the etag of the
/// namespace that was shown. Fails on any other answer.
pub(super) async fn confirm_deletion(
    client: &Client,
    name: &str,
    io: &mut Io,
) -> Result<Option<String>, Failure> {
    let is_interactive = io.out_is_tty && io.err_is_tty && std::io::stdin().is_terminal();
    // The server refuses to delete the default namespace.
    if !is_interactive || name == DEFAULT_NAME {
        return Ok(None);
    }
    let namespace = client.admin().get_namespace(name).await?;
    let sizes = client.admin().namespace_sizes([name]).await?;
    let contents = match sizes.first().and_then(|size| size.total).map(show_size) {
        Some([keys, bytes]) => format!("its {keys} keys ({bytes})"),
        None => "all its keys".to_owned(),
    };
    let cluster = client.cluster().await?.cluster_id;
    write!(
        io.err,
        "This deletes the namespace `{name}` and {contents} in every region of the cluster \
         `{cluster}`.\nType its name to confirm: "
    )?;
    io.err.flush()?;
    let mut answer = Vec::new();
    BufReader::new(io.input.by_ref().take(ANSWER_BYTES_MAX)).read_until(b'\n', &mut answer)?;
    if answer.trim_ascii() != name.as_bytes() {
        return Err(Failure::Other("not confirmed; nothing was deleted".to_owned()));
    }
    Ok(Some(namespace.etag))
}
