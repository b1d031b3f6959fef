//! `erase`.

mod show;

use std::{io::Write, time::Duration};

use tombolo_client::{
    Admin,
    proto::{EraseResponse, ErasureState, GetErasureResponse, erase_request::Selection},
};
use tombolo_core::erasure::{self, COPY_LABEL};
use tombolo_health::show::counted;

use crate::{
    connection::Connection,
    ctl::{confirm::confirm_named, waiting::Waiting},
    delete_prefix,
    exit::{Exit, Failure},
    io::Io,
};

/// The time for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Erases keys from the records, histories, ledgers, logs and files of every region
///
/// It removes all that was written to the keys until now, also in a region that is away, and keeps
/// later writes. It fails if a region that was away has made such a write. It cannot be undone. The command waits until every region has finished, for an
/// hour or --timeout, and names the backups that may still have the values. It also erases the keys in the
/// copies of the namespace that `backup restore --as` has created.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo erase user/ada/card
  tombolo erase --prefix user/ada/ -n profiles
  tombolo erase --status 1.1:7 -n profiles")]
#[command(group = clap::ArgGroup::new("what").required(true))]
pub struct Erase {
    /// The key to erase
    #[arg(group = "what", id = "erased_key", value_name = "KEY")]
    pub key: Option<String>,
    /// Erase the keys with this prefix
    #[arg(long, group = "what", value_name = "PREFIX")]
    pub prefix: Option<String>,
    /// Erase the values whose time to live has ended
    #[arg(long, group = "what")]
    pub expired: bool,
    /// Follow an earlier erasure
    #[arg(long, group = "what", value_name = "ID")]
    pub status: Option<String>,
    /// List the namespace's erasures
    #[arg(long, group = "what")]
    pub list: bool,
    /// Do not wait until the regions have finished
    #[arg(long, conflicts_with = "list")]
    pub no_wait: bool,
    /// Do not ask before erasing a prefix at a terminal
    #[arg(long)]
    pub yes: bool,
    /// With --prefix: list the keys that have a value now, and erase nothing
    #[arg(long, conflicts_with_all = ["erased_key", "expired", "status", "list"])]
    pub dry_run: bool,
    #[command(flatten)]
    pub connection: Connection,
}

pub(crate) async fn erase(args: &Erase, io: &mut Io) -> Result<Exit, Failure> {
    let (connection, encoding) = (&args.connection, args.connection.key_encoding);
    let selection = match (&args.key, encoding.parse_optional(args.prefix.as_deref())?) {
        (Some(key), _) => Selection::Key(encoding.parse(key)?),
        (None, Some(prefix)) if prefix.is_empty() => {
            let text = "the prefix is empty; to erase all keys, run `tombolo ctl namespace delete`";
            return Err(Failure::Usage(text.to_owned()));
        }
        (None, Some(prefix)) => Selection::Prefix(prefix),
        (None, None) => Selection::Expired(args.expired),
    };
    let mut waiting = Waiting::new(connection);
    let (client, keys) = connection.connect(io, Some(CALL_TIMEOUT)).await?;
    let (admin, namespace) = (client.admin(), keys.name());
    if args.list {
        show::list(&admin.erasures(namespace).await?, connection.format(io), &mut io.out)?;
        return Ok(Exit::Ok);
    }
    let copies = copies_of(&admin, namespace).await?;
    if let Selection::Prefix(prefix) = &selection {
        if args.dry_run {
            delete_prefix::list(keys.delete_prefix(prefix.clone()), connection, io).await?;
            for copy in copies {
                writeln!(io.err, "and in its restored copy `{copy}`:")?;
                let deletion = client.namespace(copy).delete_prefix(prefix.clone());
                delete_prefix::list(deletion, connection, io).await?;
            }
            return Ok(Exit::Ok);
        }
        let prefix = encoding.show(prefix);
        let in_copies =
            String::from_iter(copies.iter().map(|copy| format!(" and its copy `{copy}`")));
        let effect = format!(
            "erases all keys of `{namespace}`{in_copies} that begin with {prefix} in every region"
        );
        confirm_named(&effect, args.yes, "erased", io)?;
    }
    let (id, in_copies) = match &args.status {
        Some(id) => {
            for copy in copies {
                let list = format!("tombolo erase --list -n {copy}");
                writeln!(
                    io.err,
                    "the restored copy `{copy}` has erasures of its own: see `{list}`"
                )?;
            }
            (id.clone(), Vec::new())
        }
        None => {
            let reply = begin(&admin, (namespace, selection), &waiting, io).await?;
            ids_of(reply, &copies, io)?
        }
    };
    let status = loop {
        let status = admin.erasure_status(namespace, &id).await?;
        if args.no_wait {
            break status;
        }
        waiting.report(status.regions.iter().map(show::progress).collect(), io)?;
        if is_finished(&status) || !waiting.next_poll().await {
            break status;
        }
    };
    show::status(&status, connection.format(io), io)?;
    if args.no_wait {
        return Ok(Exit::Ok);
    }
    verdict(&status, &id, namespace)?;
    for (copy, id) in in_copies {
        let mut status = admin.erasure_status(&copy, &id).await?;
        while !is_finished(&status) && waiting.next_poll().await {
            status = admin.erasure_status(&copy, &id).await?;
        }
        verdict(&status, &id, &copy)?;
    }
    Ok(Exit::Ok)
}

/// Fails unless the keys have left all regions.
fn verdict(status: &GetErasureResponse, id: &str, namespace: &str) -> Result<(), Failure> {
    // A fenced region delays no other one, but it keeps the values until it returns.
    let running = status.regions.iter().filter(|region| match region.state() {
        ErasureState::Excluded => !region.waits_for.is_empty(),
        state => state != ErasureState::Finished && !is_finished(status),
    });
    let names = Vec::from_iter(running.map(|region| &*region.region)).join(", ");
    if !is_finished(status) || !names.is_empty() {
        return Err(Failure::Unreachable(format!(
            "the erasure has not finished in {names}, and continues: follow it with `tombolo erase --status {id} -n \
             {namespace}`"
        )));
    }
    let rewriters = status.regions.iter().filter(|region| region.written_again);
    let rewriters = Vec::from_iter(rewriters.map(|region| &*region.region)).join(", ");
    if !rewriters.is_empty() {
        return Err(Failure::Unsafe(format!(
            "an erased key of `{namespace}` was written again in {rewriters} before the erasure had arrived there; that \
             value is kept, and may repeat erased data: read the keys, and repeat the erasure if they must go"
        )));
    }
    Ok(())
}

/// The names of the copies that restores have made of a namespace, as far as the user may list them.
async fn copies_of(admin: &Admin, namespace: &str) -> Result<Vec<String>, Failure> {
    let all = admin.list_namespaces().await?;
    let Some(original) = all.iter().find(|listed| listed.name == namespace).map(|listed| listed.id)
    else {
        return Ok(Vec::new());
    };
    let others = all.into_iter().map(|listed| {
        let label = listed.policy.and_then(|mut policy| policy.labels.remove(COPY_LABEL));
        (listed.id, label, listed.name)
    });
    Ok(erasure::copies_of(original, others.collect()))
}

/// The id of the erasure, and each copy with the id of its own.
fn ids_of(
    reply: EraseResponse,
    copies: &[String],
    io: &mut Io,
) -> Result<(String, Vec<(String, String)>), Failure> {
    let mut in_copies = Vec::new();
    for begun in reply.copies {
        let (copy, id) = (begun.namespace, begun.erasure.unwrap_or_default().id);
        writeln!(
            io.err,
            "namespace `{copy}` is a restored copy, so the keys are erased there, too"
        )?;
        writeln!(io.err, "follow it with `tombolo erase --status {id} -n {copy}`")?;
        in_copies.push((copy, id));
    }
    match copies.iter().find(|&copy| in_copies.iter().all(|(erased, _)| erased != copy)) {
        Some(copy) => Err(Failure::Other(format!(
            "the node has not erased the keys in the restored copy `{copy}`: repeat the command with `-n {copy}`"
        ))),
        None => Ok((reply.erasure.unwrap_or_default().id, in_copies)),
    }
}

/// Deletes the keys in the contacted region. The reply has an erasure.
async fn begin(
    admin: &Admin,
    (namespace, selection): (&str, Selection),
    waiting: &Waiting,
    io: &mut Io,
) -> Result<EraseResponse, Failure> {
    let mut deleted = 0;
    loop {
        let reply = admin.erase(namespace, selection.clone()).await?;
        deleted += reply.deleted_keys;
        let keys = counted(deleted, "key");
        if let Some(erasure) = &reply.erasure {
            match selection {
                Selection::Expired(_) => writeln!(io.err, "erasure {} has begun", erasure.id)?,
                _ => writeln!(io.err, "erasure {} has begun: deleted {keys}", erasure.id)?,
            }
            return Ok(reply);
        }
        if waiting.time_left().is_zero() {
            let text = format!("deleted {keys}, but the erasure has not begun: repeat the command");
            return Err(Failure::Unreachable(text));
        }
        writeln!(io.err, "deleted {keys} so far")?;
    }
}

fn is_finished(status: &GetErasureResponse) -> bool {
    status.erasure.as_ref().is_some_and(|erasure| erasure.finished)
}
