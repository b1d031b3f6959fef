//! The questions before changes that cannot be undone.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};

use tombolo_client::Client;
use tombolo_core::catalog::DEFAULT_NAME;
use tombolo_health::show::counted;

use super::show_size;
use crate::exit::Failure;
use crate::io::Io;

const ANSWER_BYTES_MAX: u64 = 1024;

/// On a terminal, asks for the namespace's name, and returns the etag of the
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
        Some([keys, bytes]) => format!("its {} ({bytes})", counted(keys, "key")),
        None => "all its keys".to_owned(),
    };
    let cluster = client.cluster().await?.cluster_id;
    let question = format!(
        "This deletes the namespace `{name}` and {contents} in every region of the cluster \
         `{cluster}`.\nType its name to confirm"
    );
    confirm(&question, name, "deleted", io)?;
    Ok(Some(namespace.etag))
}

/// Asks a question. Fails on any other answer, and without a terminal, and then says that nothing was `done`.
pub(crate) fn confirm(
    question: &str,
    answer: &str,
    done: &str,
    io: &mut Io,
) -> Result<(), Failure> {
    if !is_interactive(io) {
        return Err(Failure::Usage(format!(
            "nothing was {done}: there is no terminal to ask on, so confirm with --yes"
        )));
    }
    io.out.flush()?;
    match (!io.err_is_tty).then(|| File::options().write(true).open("/dev/tty")) {
        Some(Ok(mut terminal)) => write!(terminal, "{question}: ")?,
        Some(Err(_)) | None => write!(io.err, "{question}: ")?,
    }
    io.err.flush()?;
    let mut line = Vec::new();
    BufReader::new(io.input.by_ref().take(ANSWER_BYTES_MAX)).read_until(b'\n', &mut line)?;
    if line.trim_ascii() != answer.as_bytes() {
        return Err(Failure::Other(format!("not confirmed; nothing was {done}")));
    }
    Ok(())
}

/// Asks a person before an `effect` that the arguments name, and that cannot be undone. A script is not asked.
pub(crate) fn confirm_named(
    effect: &str,
    is_confirmed: bool,
    done: &str,
    io: &mut Io,
) -> Result<(), Failure> {
    if is_confirmed || !is_interactive(io) {
        return Ok(());
    }
    let effect = tombolo_text::printable(effect);
    confirm(&format!("This {effect}, and cannot be undone.\nType yes to continue"), "yes", done, io)
}

/// Whether a person can answer, wherever the output goes.
pub(crate) const fn is_interactive(io: &Io) -> bool {
    io.input_is_tty
}
