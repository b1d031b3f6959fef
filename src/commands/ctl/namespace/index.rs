//! `ctl index`: the secondary indexes in a namespace's policy.

use std::io::Write as _;

use clap::Subcommand;
use indicatif::DecimalBytes;
use tombolo_client::{Admin, proto as v1};
use tombolo_text::printable;

use super::change::{Change, Changer, Consent};
use crate::connection::{Connection, DEFAULT_NAMESPACE};
use crate::ctl::waiting::Waiting;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{MessageJson, json_list, table};

#[derive(Clone, Debug, Subcommand)]
pub enum IndexCommand {
    /// Adds an index on fields of a namespace's JSON values
    ///
    /// Each region then builds it, while applications keep writing.
    #[command(mut_arg("wait", |wait| wait.help("Wait until the contacted region has built it, for an hour or --timeout")))]
    #[command(after_long_help = "\
Examples:
  tombolo ctl index create by-city /address/city -n shop --wait
  tombolo ctl index create by-status /status /total --descending /total --prefix order/
  tombolo ctl index create by-label /labels --each /labels")]
    Create {
        /// The name of the new index
        name: String,
        /// The fields by which it sorts, as JSON pointers
        #[arg(value_name = "FIELD", required = true)]
        fields: Vec<String>,
        /// Sort this field from the largest value to the smallest; repeat for several
        #[arg(long, value_name = "FIELD")]
        descending: Vec<String>,
        /// This field is an array: find a key by each of its elements
        #[arg(long, value_name = "FIELD")]
        each: Option<String>,
        /// Only keys with this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Sort the keys of each hash tag by themselves, so that a query asks only one shard
        #[arg(long)]
        per_tag: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Lists the indexes of a namespace, how far the contacted region has built them, and how many keys they leave out
    #[command(after_long_help = "\
Example:
  tombolo ctl index list -n shop")]
    List {
        /// Wait until all are built, for an hour or --timeout
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Removes an index in all regions; its queries then fail
    #[command(after_long_help = "\
Example:
  tombolo ctl index drop by-city -n shop")]
    Drop {
        /// The index, by its name in `ctl index list`
        name: String,
        #[command(flatten)]
        change: Change,
    },
}

impl IndexCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Create { change, .. } | Self::Drop { change, .. } => &change.connection,
            Self::List { connection, .. } => connection,
        }
    }

    /// The index to create.
    fn definition(&self) -> Result<Option<v1::Index>, Failure> {
        let Self::Create { fields, descending, each, prefix, per_tag, .. } = self else {
            return Ok(None);
        };
        if let Some(other) = descending.iter().chain(each).find(|path| !fields.contains(path)) {
            let text = format!(
                "--descending and --each must name one of the fields, but `{}` is not among them",
                printable(other)
            );
            return Err(Failure::Usage(text));
        }
        let field = |path: &String| v1::IndexField {
            path: path.clone(),
            descending: descending.contains(path),
            each: each.as_ref() == Some(path),
        };
        let prefix =
            self.connection().key_encoding.parse_optional(prefix.as_deref())?.unwrap_or_default();
        Ok(Some(v1::Index {
            prefix,
            per_tag: *per_tag,
            fields: fields.iter().map(field).collect(),
        }))
    }
}

pub(crate) async fn index(command: &IndexCommand, io: &mut Io) -> Result<Exit, Failure> {
    let (connection, wanted) = (command.connection(), command.definition()?);
    let namespace = connection.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
    let admin = &connection.connect(io, None).await?.0.admin();
    let (name, change) = match command {
        IndexCommand::Create { name, change, .. } | IndexCommand::Drop { name, change } => {
            (name, change)
        }
        IndexCommand::List { wait, .. } => {
            let indexes = built(admin, namespace, connection, |_| *wait, io).await?;
            print(&indexes, connection, io)?;
            return Ok(Exit::Ok);
        }
    };
    let present = admin
        .get_namespace(namespace)
        .await?
        .policy
        .and_then(|policy| policy.indexes?.by_name.remove(name));
    let place = format!("namespace `{}`", printable(namespace));
    match (&present, &wanted) {
        (None, None) => {
            return Err(Failure::Absent(format!("{place} has no index `{}`", printable(name))));
        }
        (Some(present), Some(wanted)) if present != wanted => {
            return Err(Failure::Usage(format!(
                "{place} has an index `{name}` with another definition; choose another name, or drop it first"
            )));
        }
        _ => {}
    }
    if change.wait && wanted.is_some() {
        // A region that does not hold the namespace cannot wait, and must say so before anything changes.
        admin.list_indexes(namespace).await?;
    }
    let consent = Consent { drop_indexes: wanted.is_none(), ..Consent::default() };
    let indexes = Some(v1::Indexes {
        by_name: wanted.iter().map(|index| (name.clone(), index.clone())).collect(),
    });
    let policy = Some(v1::NamespacePolicy { indexes, ..Default::default() });
    let update = v1::Namespace { name: namespace.to_owned(), policy, ..Default::default() };
    // Other regions may be away.
    let options = Change { wait: change.wait && wanted.is_none(), ..change.clone() };
    Box::pin(Changer::new(admin, &options).update(
        update,
        vec![format!("policy.indexes.{name}")],
        consent,
        io,
    ))
    .await?;
    if change.wait && wanted.is_some() {
        let indexes = built(admin, namespace, connection, |index| index.name == *name, io).await?;
        let Some(index) = indexes.iter().find(|index| index.name == *name) else {
            return Err(Failure::Absent(format!("index `{name}` was dropped before it was ready")));
        };
        let is_too_large = |keys: &&v1::LeftOutKeys| keys.cause() == v1::LeftOutCause::TooLarge;
        if let Some(keys) = index.left_out.iter().find(is_too_large) {
            return Err(Failure::Other(format!(
                "index `{name}` is built, but incomplete ({}); its queries fail, and name a key that you must shorten or delete",
                describe(keys)
            )));
        }
        writeln!(io.err, "index `{name}` is ready")?;
        for keys in &index.left_out {
            writeln!(io.err, "  left out {}", describe(keys))?;
        }
    }
    Ok(Exit::Ok)
}

/// Such as "7 keys: `/labels` is an array, which needs --each".
fn describe(left_out: &v1::LeftOutKeys) -> String {
    let field = match left_out.field() {
        "" => "the value".to_owned(),
        path => format!("`{}`", printable(path)),
    };
    let cause = match left_out.cause() {
        v1::LeftOutCause::NoTag => "the key has no hash tag".to_owned(),
        v1::LeftOutCause::NotJson => "the value is not JSON".to_owned(),
        v1::LeftOutCause::Missing => format!("{field} is missing"),
        v1::LeftOutCause::Object => format!("{field} is an object"),
        v1::LeftOutCause::Array => format!("{field} is an array, which needs --each"),
        v1::LeftOutCause::NoElements => format!("{field} has no element that can be indexed"),
        v1::LeftOutCause::TooLarge => format!("{field} has too many elements"),
        v1::LeftOutCause::Unspecified => "this version does not know the cause".to_owned(),
    };
    let bound = if left_out.at_least { "at least " } else { "" };
    let noun = if left_out.keys == 1 { "key" } else { "keys" };
    format!("{bound}{} {noun}: {cause}", left_out.keys)
}

/// Returns all indexes as soon as the awaited ones are ready.
async fn built(
    admin: &Admin,
    namespace: &str,
    connection: &Connection,
    is_awaited: impl Fn(&v1::IndexStatus) -> bool,
    io: &mut Io,
) -> Result<Vec<v1::IndexStatus>, Failure> {
    let mut waiting = Waiting::new(connection).quick();
    loop {
        let indexes = admin.list_indexes(namespace).await?;
        let unfinished =
            Vec::from_iter(indexes.iter().filter(|index| !index.ready && is_awaited(index)));
        if unfinished.is_empty() {
            return Ok(indexes);
        }
        let line = |index: &&v1::IndexStatus| {
            format!("building `{}`: {} %", index.name, percent(index) / 5 * 5)
        };
        waiting.report(unfinished.iter().map(line).collect(), io)?;
        if !waiting.next_poll().await {
            let text = format!(
                "the region is still building `{}`; `tombolo ctl index list` shows the progress",
                unfinished[0].name
            );
            return Err(Failure::Unreachable(text));
        }
    }
}

/// Of an index that is not ready.
fn percent(index: &v1::IndexStatus) -> u64 {
    (index.passed_keys.saturating_mul(100) / index.keys.max(1)).min(99)
}

fn print(indexes: &[v1::IndexStatus], connection: &Connection, io: &mut Io) -> std::io::Result<()> {
    let format = connection.format(io);
    if format.is_json() {
        return json_list(&mut io.out, format, "indexes", indexes.iter().map(MessageJson::new));
    }
    let field = |field: &v1::IndexField| {
        let (each, descending) = (
            if field.each { "each of " } else { "" },
            if field.descending { " descending" } else { "" },
        );
        format!(
            "{each}{}{descending}",
            if field.path.is_empty() { "the value" } else { &field.path }
        )
    };
    let row = |status: &v1::IndexStatus| {
        let index = status.index.clone().unwrap_or_default();
        let state = match status.ready {
            true => "ready".to_owned(),
            false => format!(
                "building: {} %, {} of {} shards",
                percent(status),
                status.built_shards,
                status.shards
            ),
        };
        let (fields, scope) = (
            Vec::from_iter(index.fields.iter().map(field)),
            if index.per_tag { "each tag" } else { "all keys" },
        );
        let (prefix, size) =
            (connection.key_encoding.show(&index.prefix), DecimalBytes(status.bytes).to_string());
        let left_out = match (status.left_out_counted, status.left_out.is_empty()) {
            (false, _) => "not counted".to_owned(),
            (true, true) => "none".to_owned(),
            (true, false) => Vec::from_iter(status.left_out.iter().map(describe)).join("; "),
        };
        [status.name.clone(), fields.join(", "), prefix, scope.to_owned(), state, size, left_out]
    };
    table(
        &mut io.out,
        ["NAME", "FIELDS", "PREFIX", "SORTS", "STATE", "SIZE", "LEFT OUT"],
        indexes.iter().map(row),
    )
}
