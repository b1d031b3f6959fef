//! `erase`.

pub(crate) mod copies;
mod show;

use std::{io::Write, time::Duration};

use tombolo_client::{
    Admin,
    proto::{ErasureState, GetErasureResponse, erase_request::Selection},
};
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
/// later writes. It cannot be undone. The command waits until every region has finished, for an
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
    let result = run(args, io).await;
    let text = "this server cannot erase keys: upgrade all regions to release 0.6";
    result.map(|()| Exit::Ok).map_err(|failure| failure.if_unimplemented(text))
}

async fn run(args: &Erase, io: &mut Io) -> Result<(), Failure> {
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
        return Ok(show::list(
            &admin.erasures(namespace).await?,
            connection.format(io),
            &mut io.out,
        )?);
    }
    let mut copies = copies::copies_of(&admin, namespace).await?;
    if let Selection::Prefix(prefix) = &selection {
        if args.dry_run {
            delete_prefix::list(keys.delete_prefix(prefix.clone()), connection, io).await?;
            for copy in copies {
                writeln!(io.err, "and in its restored copy `{copy}`:")?;
                let deletion = client.namespace(copy).delete_prefix(prefix.clone());
                delete_prefix::list(deletion, connection, io).await?;
            }
            return Ok(());
        }
        let prefix = encoding.show(prefix);
        let in_copies =
            String::from_iter(copies.iter().map(|copy| format!(" and its copy `{copy}`")));
        let effect = format!(
            "erases all keys of `{namespace}`{in_copies} that begin with {prefix} in every region"
        );
        confirm_named(&effect, args.yes, "erased", io)?;
    }
    let id = match &args.status {
        Some(id) => id.clone(),
        None => begin(&admin, (namespace, selection.clone()), &waiting, io).await?,
    };
    if args.status.is_some() {
        for copy in copies.drain(..) {
            let list = format!("tombolo erase --list -n {copy}");
            writeln!(io.err, "the restored copy `{copy}` has erasures of its own: see `{list}`")?;
        }
    }
    let in_copies = copies::erase_in(&admin, copies, &selection, &waiting, io).await?;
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
    // A fenced region delays no other one, but it keeps the values until it returns.
    let running = status.regions.iter().filter(|region| match region.state() {
        ErasureState::Excluded => !region.waits_for.is_empty(),
        state => state != ErasureState::Finished && !is_finished(&status),
    });
    let names = Vec::from_iter(running.map(|it| &*it.region)).join(", ");
    if args.no_wait {
        return Ok(());
    }
    if is_finished(&status) && names.is_empty() {
        return copies::wait_for(&admin, &in_copies, &waiting).await;
    }
    Err(Failure::Unreachable(format!(
        "the erasure has not finished in {names}, and continues: follow it with `tombolo erase --status {id} -n \
         {namespace}`"
    )))
}

/// Deletes the keys in the contacted region. Returns the id of the erasure.
async fn begin(
    admin: &Admin,
    (namespace, selection): (&str, Selection),
    waiting: &Waiting,
    io: &mut Io,
) -> Result<String, Failure> {
    let mut deleted = 0;
    loop {
        let reply = admin.erase(namespace, selection.clone()).await?;
        deleted += reply.deleted_keys;
        let keys = counted(deleted, "key");
        if let Some(erasure) = reply.erasure {
            match selection {
                Selection::Expired(_) => writeln!(io.err, "erasure {} has begun", erasure.id)?,
                _ => writeln!(io.err, "erasure {} has begun: deleted {keys}", erasure.id)?,
            }
            return Ok(erasure.id);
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
