//! The questions before changes that cannot be undone.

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
    // The server refuses to delete the default namespace.
    if !is_interactive(io) || name == DEFAULT_NAME {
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
    if !is_answer(name, io)? {
        return Err(Failure::Other("not confirmed; nothing was deleted".to_owned()));
    }
    Ok(Some(namespace.etag))
}

/// Asks for the number of shards. Fails on any other answer, and without a terminal.
pub(super) fn confirm_split(count: u32, io: &mut Io) -> Result<(), Failure> {
    if !is_interactive(io) {
        let text = "nothing was split: there is no terminal to ask on, so confirm with --yes";
        return Err(Failure::Usage(text.to_owned()));
    }
    write!(io.err, "Type the new number of shards to confirm: ")?;
    if !is_answer(&count.to_string(), io)? {
        return Err(Failure::Other("not confirmed; nothing was split".to_owned()));
    }
    Ok(())
}

pub(super) fn is_interactive(io: &Io) -> bool {
    io.out_is_tty && io.err_is_tty && std::io::stdin().is_terminal()
}

/// Reads a line.
pub(super) fn is_answer(expected: &str, io: &mut Io) -> std::io::Result<bool> {
    io.err.flush()?;
    let mut answer = Vec::new();
    BufReader::new(io.input.by_ref().take(ANSWER_BYTES_MAX)).read_until(b'\n', &mut answer)?;
    Ok(answer.trim_ascii() == expected.as_bytes())
}
