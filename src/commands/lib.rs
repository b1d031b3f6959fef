//! Client commands: data, administration, load and dump, built on the client library; certificates.
//!
//! The binary flattens [`DataCommand`] into its own command and hands it to [`run`] with the
//! process's [`Io`]. Everything a command reads or writes goes through [`Io`], except for the
//! program that `lock` runs.
//!
//! Invariants:
//! * Data goes to standard output, everything else to standard error.
//! * Exit codes and JSON output are a stable interface, documented in `docs/reference/cli.md`.
//! * Memory use does not depend on the number of keys.
//!
//! Not here: the commands `server`, `demo` and `bench`; routing and retries (`tombolo-client`).

pub mod arguments;
mod audit;
mod await_replication;
mod backup;
mod cert;
mod commit;
mod connection;
mod consent;
mod count;
mod ctl;
mod data;
mod debug;
mod delete_prefix;
mod dump;
mod erase;
mod exit;
mod history;
mod io;
mod key;
mod load;
mod lock;
mod master_key;
mod meta;
mod mutate;
mod output;
mod patch;
mod pipes;
mod processes;
mod progress;
mod query;
mod read_level;
mod session_file;
mod since;
mod sink;
mod stored;
mod touch;
mod undo;
mod watch;
mod write;

pub use exit::{Exit, Failure};
pub use io::Io;
pub use pipes::Pipes;

use backup::BackupCommand;
use debug::DebugCommand;
use futures::future::LocalBoxFuture;
use output::Format;
use sink::SinkCommand;
use std::io::Write;

/// Client commands for a Tombolo cluster
#[derive(Clone, Debug, clap::Subcommand)]
pub enum DataCommand {
    Put(data::Put),
    Get(data::Get),
    Delete(data::Delete),
    Erase(erase::Erase),
    Scan(data::Scan),
    Query(query::Query),
    Count(count::Count),
    History(history::History),
    Touch(touch::Touch),
    Lock(lock::Lock),
    Mutate(mutate::Mutate),
    Patch(patch::Patch),
    Watch(watch::Watch),
    #[command(subcommand)]
    Sink(SinkCommand),
    Commit(commit::Commit),
    AwaitReplication(await_replication::AwaitReplication),
    Load(load::Load),
    Dump(dump::Dump),
    #[command(subcommand)]
    Backup(BackupCommand),
    Undo(undo::Undo),
    #[command(subcommand)]
    Ctl(ctl::CtlCommand),
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    #[command(subcommand)]
    Debug(DebugCommand),
    #[command(subcommand)]
    Cert(cert::CertCommand),
    #[command(subcommand)]
    Key(key::KeyCommand),
    Completions(meta::Completions),
    ManPages(meta::ManPages),
    Version(meta::Version),
}

/// Runs a command until it ends or is interrupted. Prints errors to `io.err`.
///
/// `root` is the program's complete command line, for shell completions and manual pages.
pub fn run(command: DataCommand, root: clap::Command, io: Io) -> LocalBoxFuture<'static, Exit> {
    // Without the box, the caller's crate would compile all commands again.
    Box::pin(run_to_exit(command, root, io))
}

async fn run_to_exit(command: DataCommand, root: clap::Command, mut io: Io) -> Exit {
    let format = command.error_format();
    let is_list =
        matches!(command, DataCommand::Scan(_) | DataCommand::Query(_) | DataCommand::Dump(_))
            || matches!(&command, DataCommand::Delete(args) if args.many.dry_run);
    // These handle interrupts themselves: to report how to resume, or to forward them.
    let handles_interrupt = matches!(
        command,
        DataCommand::Load(_)
            | DataCommand::Watch(_)
            | DataCommand::Sink(SinkCommand::Run(_))
            | DataCommand::Delete(data::Delete { key: None, .. })
            | DataCommand::Lock(_)
    );
    let interrupt = if handles_interrupt {
        Box::pin(std::future::pending())
    } else {
        std::mem::replace(&mut io.interrupt, Box::pin(std::future::pending()))
    };
    let is_follower = matches!(&command, DataCommand::Backup(BackupCommand::Follow(args)) if args.place.is_some());
    let result = tokio::select! {
        // So that a command that never waits installs no handler, and a signal terminates it.
        biased;
        result = Box::pin(dispatch(&command, root, &mut io)) => result,
        () = interrupt => Err(Failure::Interrupted(String::new())),
    };
    let result = match (result, io.out.flush()) {
        (Ok(_), Err(error)) => Err(error.into()),
        (Err(Failure::Other(_)), Err(error)) if pipes::is_abandoned(&error) => Err(error.into()),
        (result, _) => result,
    };
    match result {
        // That is how it ends.
        Err(Failure::Interrupted(_)) if is_follower => Exit::Ok,
        // The reader of a list may stop early, as in `scan | head`.
        Err(Failure::PipeClosed) if is_list => Exit::Ok,
        Ok(exit) => exit,
        Err(failure) => {
            // If standard error is closed, the exit code still reports the failure.
            failure.print(format, &mut io.err).ok();
            io.err.flush().ok();
            failure.exit()
        }
    }
}

async fn dispatch(
    command: &DataCommand,
    mut root: clap::Command,
    io: &mut Io,
) -> Result<Exit, Failure> {
    match command {
        DataCommand::Put(args) => data::put(args, io).await,
        DataCommand::Get(args) => data::get(args, io).await,
        DataCommand::Delete(args) => data::delete(args, io).await,
        DataCommand::Erase(args) => erase::erase(args, io).await,
        DataCommand::Scan(args) => data::scan(args, io).await,
        DataCommand::Query(args) => Box::pin(query::query(args, io)).await,
        DataCommand::Count(args) => count::count(args, io).await,
        DataCommand::History(args) => history::history(args, io).await,
        DataCommand::Touch(args) => touch::touch(args, io).await,
        DataCommand::Lock(args) => lock::lock(args, io).await,
        DataCommand::Mutate(args) => mutate::mutate(args, io).await,
        DataCommand::Patch(args) => patch::patch(args, io).await,
        DataCommand::Watch(args) => watch::watch(args, io).await,
        DataCommand::Sink(command) => sink::sink(command, io).await,
        DataCommand::Commit(args) => commit::commit(args, io).await,
        DataCommand::AwaitReplication(args) => await_replication::await_replication(args, io).await,
        DataCommand::Load(args) => load::load(args, io).await,
        DataCommand::Dump(args) => dump::dump(args, io).await,
        DataCommand::Backup(command) => backup::backup(command, io).await,
        DataCommand::Undo(args) => undo::undo(args, io).await,
        DataCommand::Ctl(command) => ctl::ctl(command, io).await,
        DataCommand::Audit(command) => audit::audit(command, io).await,
        DataCommand::Debug(DebugCommand::Zip(args)) => debug::zip(args, io).await,
        DataCommand::Cert(command) => cert::cert(command, io).await,
        DataCommand::Key(command) => key::key(command, io),
        DataCommand::Completions(args) => Ok(meta::completions(args, &mut root, io)),
        DataCommand::ManPages(args) => meta::man_pages(args, root),
        DataCommand::Version(args) => meta::version(args, io),
    }
}

impl DataCommand {
    /// Whether the command uses much CPU time and is rarely urgent, so that other programs go first.
    pub const fn is_background_work(&self) -> bool {
        matches!(self, Self::Backup(BackupCommand::Create { .. } | BackupCommand::Verify(_)))
    }

    /// Errors are JSON only if `-o json` or `-o jsonl` is given.
    fn error_format(&self) -> Format {
        let output = match self {
            Self::Put(args) => args.connection.output,
            Self::Get(args) => args.connection.output,
            Self::Delete(args) => args.connection.output,
            Self::Erase(args) => args.connection.output,
            Self::Scan(args) => args.connection.output,
            Self::Query(args) => args.connection.output,
            Self::Count(args) => args.connection.output,
            Self::History(args) => args.connection.output,
            Self::Touch(args) => args.connection.output,
            Self::Lock(args) => args.connection.output,
            Self::Mutate(args) => args.connection.output,
            Self::Patch(args) => args.connection.output,
            Self::Watch(args) => args.connection.output,
            Self::Sink(command) => command.connection().output,
            Self::Commit(args) => args.connection.output,
            Self::AwaitReplication(args) => args.connection.output,
            Self::Load(args) => args.connection.output,
            Self::Dump(args) => args.connection.output,
            Self::Backup(command) => command.connection().output,
            Self::Undo(args) => args.connection.output,
            Self::Ctl(command) => command.connection().output,
            Self::Audit(command) => command.output(),
            Self::Debug(DebugCommand::Zip(args)) => args.connection.output,
            Self::Cert(command) => command.output(),
            Self::Key(_) | Self::Completions(_) | Self::ManPages(_) => None,
            Self::Version(args) => args.output,
        };
        output.unwrap_or(Format::Table)
    }
}
