//! `delete --prefix` and `delete --all`.

use crate::connection::Connection;
use crate::ctl::confirm::{confirm_named, is_interactive};
use crate::data::Delete;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, KeyEncoding, json, table};
use bytes::Bytes;
use futures::TryStreamExt;
use serde_json::json;
use std::io::Write;
use std::time::{Duration, Instant};
use tombolo_client::{DeletePrefix, DeletePrefixOutcome, Keyspace};
use tombolo_health::show::counted;

/// Default of `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The options of `delete` that select many keys.
#[derive(Clone, Debug, clap::Args)]
#[group(conflicts_with_all = ["key", "context_token", "if_unchanged", "request_id"])]
pub struct ManyKeys {
    /// Instead of KEY, delete the keys with this prefix; concurrent writes survive
    #[arg(long, value_name = "PREFIX", conflicts_with = "all")]
    pub prefix: Option<String>,
    /// Like --prefix, for all keys of the namespace; asks on a terminal, and elsewhere needs -n
    #[arg(long)]
    pub all: bool,
    /// With --prefix or --all: only keys after this one, to resume
    #[arg(long, value_name = "KEY")]
    pub after: Option<String>,
    /// With --prefix or --all: list the keys, and delete nothing
    #[arg(long)]
    pub dry_run: bool,
    /// With --all and -n: do not ask on a terminal
    #[arg(short, long, requires = "namespace", conflicts_with = "prefix")]
    pub yes: bool,
}

pub(crate) async fn delete_prefix(args: &Delete, io: &mut Io) -> Result<Exit, Failure> {
    let Delete { many, write, connection, .. } = args;
    let encoding = connection.key_encoding;
    let prefix = encoding.parse_optional(many.prefix.as_deref())?;
    let after = encoding.parse_optional(many.after.as_deref())?;
    if !many.all && prefix.as_ref().is_none_or(Bytes::is_empty) {
        let text = "the prefix is empty or missing; --all deletes all keys of the namespace";
        return Err(Failure::Usage(text.to_owned()));
    }
    let session = write.session.open()?;
    let connect = connection.connect(io, Some(DEFAULT_TIMEOUT));
    let (client, mut keys) = connect.await?;
    if write.ack_regions > 0 {
        // Refuses more regions than there are. Without a session, it waits for nothing.
        keys.await_replication(write.ack_regions).await?;
        keys = keys.with_session(&client.session());
    }
    let empties = many.all && !many.dry_run;
    if empties && is_interactive(io) {
        let cluster = client.cluster().await?.cluster_id;
        let effect = format!(
            "deletes all keys of the namespace `{}` in the cluster `{cluster}`",
            keys.name()
        );
        confirm_named(&effect, many.yes, "deleted", io)?;
    } else if empties && connection.namespace.is_none() {
        let name = keys.name();
        return Err(Failure::Unsafe(format!(
            "nothing was deleted: --all would empty the namespace `{name}`; to go ahead, name it with -n {name}"
        )));
    }
    let keys = session.apply_to(keys);
    let deletion = prefix.map_or_else(|| keys.delete_all(), |prefix| keys.delete_prefix(prefix));
    let deletion = deletion.after(after.unwrap_or_default());
    let result = match many.dry_run {
        true => list(deletion, connection, io).await,
        false => delete(deletion, &keys, args, io).await,
    };
    session.finish(result, io)
}

async fn delete(
    deletion: DeletePrefix,
    keys: &Keyspace,
    Delete { write, connection, .. }: &Delete,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let (mut pages, mut outcome) = (deletion.stream(), DeletePrefixOutcome::default());
    let (mut progress, mut reported) = (None, Instant::now());
    loop {
        let page = tokio::select! {
            biased;
            () = &mut io.interrupt => {
                return Err(Failure::Interrupted(progress.map_or_else(String::new, |it| format!("; {it}"))));
            }
            page = pages.try_next() => page,
        };
        let page = page.map_err(|error| match progress.take() {
            Some(place) => Failure::Client { place, error },
            None => Failure::Remote(error),
        })?;
        let Some(page) = page else { break };
        outcome.add(&page);
        let resume = resume_flags(&page.last_key, connection.key_encoding);
        let line = format!("at least {} keys are deleted (resume with {resume})", outcome.deleted);
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            writeln!(io.err, "{line}")?;
        }
        progress = Some(line);
    }
    let (deleted, kept) = (outcome.deleted.to_string(), outcome.kept.to_string());
    match connection.format(io) {
        format @ (Format::Json | Format::Jsonl) => {
            json(&mut io.out, format, &json!({ "deleted": deleted, "kept": kept }))?;
        }
        Format::Table => table(&mut io.out, ["DELETED", "KEPT"], [[deleted, kept]])?,
        Format::Raw => writeln!(io.out, "{deleted}")?,
    }
    match outcome.kept {
        0 => {}
        1 => writeln!(io.err, "1 key was written meanwhile, and still has a value")?,
        kept => writeln!(io.err, "{kept} keys were written meanwhile, and still have a value")?,
    }
    if write.ack_regions > 0 {
        tokio::select! {
            () = &mut io.interrupt => return Err(Failure::Interrupted(String::new())),
            status = keys.await_replication(write.ack_regions).into_future() => drop(status?),
        }
    }
    Ok(Exit::Ok)
}

/// The flags that continue after a key, quoted for a shell.
fn resume_flags(key: &[u8], encoding: KeyEncoding) -> String {
    let shown = encoding.show(key);
    if encoding != KeyEncoding::Utf8 || (shown.as_bytes() == key && !shown.contains('\'')) {
        return format!("--after='{shown}'");
    }
    format!("--key-encoding hex --after={}, and the prefix in hex", hex::encode(key))
}

/// Prints the keys that would be deleted.
pub(crate) async fn list(
    deletion: DeletePrefix,
    connection: &Connection,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let (format, encoding) = (connection.format(io), connection.key_encoding);
    let (mut pages, mut count) = (deletion.dry_run().stream(), 0_u64);
    loop {
        let page = tokio::select! {
            biased;
            () = &mut io.interrupt => return Err(Failure::Interrupted(String::new())),
            page = pages.try_next() => page?,
        };
        let Some(page) = page else { break };
        for key in &page.deleted {
            if format == Format::Json {
                write!(io.out, "{}", if count == 0 { "{\"keys\":[\n" } else { "," })?;
            }
            match format {
                Format::Json | Format::Jsonl => {
                    json(&mut io.out, Format::Jsonl, &encoding.json(key))?;
                }
                Format::Table | Format::Raw => writeln!(io.out, "{}", encoding.show(key))?,
            }
            count += 1;
        }
    }
    if format == Format::Json {
        writeln!(io.out, "{}]}}", if count == 0 { "{\"keys\":[" } else { "" })?;
    }
    io.out.flush()?;
    writeln!(io.err, "dry run: {} would be deleted", counted(count, "key"))?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_to_resume_after_can_be_pasted_into_a_shell() {
        assert_eq!(resume_flags(b"-a b$", KeyEncoding::Utf8), "--after='-a b$'");
        assert_eq!(resume_flags(b"\xff", KeyEncoding::Hex), "--after='ff'");
        for key in [&b"it's"[..], b"\xff", b"a\nb"] {
            assert!(resume_flags(key, KeyEncoding::Utf8).contains(&hex::encode(key)));
        }
    }
}
