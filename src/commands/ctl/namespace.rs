//! The commands of `ctl namespace` for policies.
//!
//! * `file`: the policy file.
//! * `settings`: the flags of `update`.
//! * `values`: the flags and the output of TTLs, quotas, schemas and merge functions.
//! * `change`: sends changes, and waits for the regions.
//! * `index`: `ctl index`.
//! * `status`: `status`, and the wait of `delete`.
//! * `show`: the output.

mod change;
mod file;
mod index;
mod outliving;
mod settings;
mod show;
mod status;
mod values;

use std::{io::Write as _, path::PathBuf};

use clap::Subcommand;
use tombolo_client::proto as v1;
use tombolo_text::Warning;

pub(super) use self::change::print_warnings;
use self::change::{Change, Changer, Consent};
pub(super) use self::index::{IndexCommand, index};
use self::settings::Settings;
pub(super) use self::show::policy_json;
pub(super) use self::status::{is_gone, report};
use self::values::save_attachments;
pub(super) use self::values::{Values, show_values};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;

#[derive(Clone, Debug, Subcommand)]
pub enum PolicyCommand {
    /// Gives a namespace the policy in a file, and creates the namespace if it is missing
    ///
    /// Settings that the file omits get their defaults. `export` prints such a file.
    #[command(after_long_help = "\
Examples:
  tombolo ctl namespace apply -f orders.toml --dry-run
  tombolo ctl namespace apply -f orders.toml --erase --wait")]
    Apply {
        /// The policy in TOML; - for standard input
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        change: Change,
    },
    /// Changes some settings of a namespace's policy
    #[command(after_long_help = "\
Examples:
  tombolo ctl namespace update orders --regions eu,uk --erase --wait
  tombolo ctl namespace update logs --priority low --interval 1m
  tombolo ctl namespace update orders --schema order.json --dry-run")]
    Update {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        #[command(flatten)]
        settings: Box<Settings>,
        #[command(flatten)]
        values: Box<Values>,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        change: Change,
    },
    /// Prints a namespace's policy as a file for `apply`
    ///
    /// It names a schema and a merge function by their hashes, which only this cluster knows.
    #[command(after_long_help = "\
Examples:
  tombolo ctl namespace export orders > orders.toml
  tombolo ctl namespace export orders --files . > orders.toml")]
    Export {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        /// Write the schema and the merge function into this directory; save the output there, too
        #[arg(long, value_name = "DIRECTORY")]
        files: Option<PathBuf>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the versions and failovers of a namespace's policy, newest first
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace history orders")]
    History {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Writes a new version with the content of an earlier one
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace rollback orders --to 3 --wait")]
    Rollback {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        /// The version, as in `history`
        #[arg(long, value_name = "VERSION")]
        to: u64,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        change: Change,
    },
    /// Shows how far each region has carried out a namespace's policy, or its deletion
    #[command(after_long_help = "\
Examples:
  tombolo ctl namespace status orders
  tombolo ctl namespace status orders --wait")]
    Status {
        /// The name, or # and the number of a deleted namespace
        name: String,
        /// Wait until the regions have finished, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Moves the home to another holder, which accepts writes once it has all earlier ones
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace move-home orders --to uk --wait")]
    MoveHome {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        /// The new home
        #[arg(long, value_name = "REGION")]
        to: String,
        /// The home to replace, if there are several
        #[arg(long, value_name = "REGION")]
        from: Option<String>,
        #[command(flatten)]
        change: Change,
    },
    /// Makes the contacted region the home, without the former one
    ///
    /// Under automatic failover, this needs a majority of the holders. Otherwise it needs no other region.
    /// Writes that the former home has not replicated arrive later, and lose against those of the new
    /// home; `late-writes` lists them. If the former home can be reached, use `move-home`.
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace failover orders --context uk")]
    Failover {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        /// The home to replace, if there are several
        #[arg(long, value_name = "REGION")]
        from: Option<String>,
        #[command(flatten)]
        change: Change,
    },
    /// Lists the writes that a former home has replicated only after a failover
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace late-writes orders")]
    LateWrites {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        /// Maximum number of writes
        #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
        limit: usize,
        #[command(flatten)]
        connection: Connection,
    },
    /// Gives the rights that a lost region had in bounded counters to a holder
    ///
    /// What the region subtracted without replicating it can then be subtracted again.
    #[command(after_long_help = "\
Example:
  tombolo ctl namespace reclaim stock --from ap --to eu")]
    Reclaim {
        /// The namespace, by its name in `ctl namespace list`
        name: String,
        /// The region that was fenced, removed or recovered
        #[arg(long, value_name = "REGION")]
        from: String,
        /// The holder that gets the rights [default: any]
        #[arg(long, value_name = "REGION")]
        to: Option<String>,
        #[command(flatten)]
        change: Change,
    },
}

impl PolicyCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Apply { change, .. }
            | Self::Update { change, .. }
            | Self::Rollback { change, .. }
            | Self::MoveHome { change, .. }
            | Self::Failover { change, .. }
            | Self::Reclaim { change, .. } => &change.connection,
            Self::Export { connection, .. }
            | Self::History { connection, .. }
            | Self::Status { connection, .. }
            | Self::LateWrites { connection, .. } => connection,
        }
    }
}

pub(super) async fn policy(command: &PolicyCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    let format = connection.format(io);
    // Errors in the arguments need no cluster.
    let (wanted, paths) = match command {
        PolicyCommand::Apply { file, .. } => (file::read(file, io)?, Vec::new()),
        PolicyCommand::Update { name, settings, values, .. } => settings.to_update(name, values)?,
        _ => Default::default(),
    };
    let (client, _) = connection.connect(io, None).await?;
    let admin = &client.admin();
    match command {
        PolicyCommand::Apply { consent, change, .. } => {
            consent.check(&client, &wanted, change, io).await?;
            Box::pin(Changer::new(admin, change).apply(wanted, consent.clone(), io)).await?;
        }
        PolicyCommand::Update { consent, change, .. } => {
            consent.check(&client, &wanted, change, io).await?;
            Changer::new(admin, change).update(wanted, paths, consent.clone(), io).await?;
        }
        PolicyCommand::Rollback { name, to, consent, change } => {
            let versions = admin.list_policy_versions(name).await?;
            let found = versions.into_iter().find(|it| it.version == *to && it.policy.is_some());
            let v1::PolicyVersion { mut policy, hold, .. } = found.ok_or_else(|| {
                Failure::Usage(format!("`{name}` has no version {to}; `history` lists them"))
            })?;
            // Without a value, the present one would stay.
            let settings = policy.get_or_insert_default();
            settings.require_encryption.get_or_insert(false);
            settings.replication.get_or_insert_default().max_lag.get_or_insert_default();
            settings.indexes.get_or_insert_default();
            let wanted = v1::Namespace { name: name.clone(), policy, hold, ..Default::default() };
            consent.check(&client, &wanted, change, io).await?;
            let mut change = change.clone();
            change.comment.get_or_insert_with(|| format!("rollback to version {to}"));
            Changer::new(admin, &change).update(wanted, Vec::new(), consent.clone(), io).await?;
        }
        PolicyCommand::MoveHome { name, to, from, change } => {
            Changer::new(admin, change).move_home(name, from.as_deref(), to, io).await?;
        }
        PolicyCommand::Failover { name, from, change } => {
            Changer::new(admin, change).fail_over(name, from.as_deref(), io).await?;
        }
        PolicyCommand::Reclaim { name, from, to, change } => {
            Changer::new(admin, change).reclaim(name, from, to.as_deref(), io).await?;
        }
        PolicyCommand::Export { name, files, .. } => {
            let namespace = admin.get_namespace(name).await?;
            let paths = match files {
                Some(directory) => save_attachments(admin, &namespace, directory).await?,
                None => [None, None],
            };
            io.out.write_all(file::render(&namespace, paths)?.as_bytes())?;
        }
        PolicyCommand::History { name, .. } => {
            show::history(&admin.list_policy_versions(name).await?, format, &mut io.out)?;
        }
        PolicyCommand::Status { name, wait, .. } => {
            Box::pin(report(&client, connection, name, *wait, io)).await?;
        }
        PolicyCommand::LateWrites { name, limit, .. } => {
            let mut page = admin.list_late_writes(name, String::new()).await?;
            let mut writes = std::mem::take(&mut page.writes);
            let (mut missing, mut unreachable) =
                (page.missing, std::mem::take(&mut page.unreachable));
            while !page.next_page_token.is_empty() && writes.len() <= *limit {
                page = admin.list_late_writes(name, page.next_page_token).await?;
                writes.append(&mut page.writes);
                missing = missing.saturating_add(page.missing);
                unreachable.append(&mut page.unreachable);
            }
            let shown = &writes[..writes.len().min(*limit)];
            show::late_writes(shown, format, connection.key_encoding, &mut io.out)?;
            if shown.len() < writes.len() {
                writeln!(io.err, "note: there are more late writes; raise --limit")?;
            }
            if writes.iter().any(|write| write.effect() == v1::LateWriteEffect::Dropped) {
                let text = "if a dropped write belongs to a commit, the commit's other writes may have \
                            taken effect without it; check their keys";
                writeln!(io.err, "{}", Warning::Finding.of(text))?;
            }
            if missing > 0 {
                let noun = if missing == 1 { "write" } else { "writes" };
                writeln!(
                    io.err,
                    "note: the list lacks up to {missing} late {noun}, overwritten or deleted and no \
                     longer stored; see ledger.retention, ledger.bytes and replication.change_log_bytes"
                )?;
            }
            unreachable.sort();
            unreachable.dedup();
            let exit = crate::output::fail_if_unreachable(&unreachable, io)?;
            return Ok(if exit == Exit::Ok && missing > 0 { Exit::Other } else { exit });
        }
    }
    Ok(Exit::Ok)
}
