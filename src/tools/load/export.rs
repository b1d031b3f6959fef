//! Reads the JSON exports of other databases, and turns their items into records.
//!
//! Modules: `tree` holds an item; `dynamodb` and `mongodb` remove their types' wrappers; `item` chooses the key and
//! the expiry; `cqlsh` reads the only export that is not JSON.

pub(super) mod cqlsh;
mod dynamodb;
mod item;
mod mongodb;
mod tree;

use super::json::{expect, next_token, parse, read_list, skip_value};
use super::options::{Allow, InputOptions, LoadFormat};
use super::sink::{Sink, Stop, refuse};
use super::source::Source;
use crate::lines::{Record, unbase64};
use item::Items;
use serde::Deserialize;
use serde_json::value::RawValue;
use tree::Json;

/// The members of the replies that have items in an array. Those with the items come first.
const SCAN: [&str; 6] =
    ["Items", "Count", "ScannedCount", "ConsumedCapacity", "LastEvaluatedKey", "NextToken"];
const ALL_DOCS: [&str; 6] = ["rows", "docs", "total_rows", "offset", "update_seq", "new_edits"];

const MORE: &str = "the database had more items than these pages hold; append the other pages";
const NO_ITEMS: &str = "this reply of the database has no list of items";
const NO_REPLY: &str =
    "this document begins like a reply of CouchDB; put the documents into an array";
const DESIGN: &str = "this is a design document, which has code instead of data";
const ATTACHMENTS: &str =
    "the export lacks the content of attachments; request it with attachments=true";
const FLAGS: &str = "the key has flags, for which there is no place";

/// A key of `consul kv export`, or of Consul's HTTP API.
#[derive(Deserialize)]
struct ConsulKey {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Value")]
    value: Option<String>,
    #[serde(alias = "Flags")]
    flags: u64,
}

/// The database that has probably exported the JSON with which the text begins, and the option for it.
pub(super) fn recognize(text: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(&text[..text.len().min(4096)]);
    let text: String = text.split_ascii_whitespace().collect();
    let text = text.trim_start_matches('[');
    let has = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
    let begins = |names: &[&str]| names.iter().any(|it| text.starts_with(&format!("{{\"{it}\":")));
    let first_value = text.split_once(':').map_or("", |(_, value)| value);
    let is_typed = ["S", "N", "B", "M", "L", "SS", "NS", "BS", "BOOL", "NULL"]
        .iter()
        .any(|kind| first_value.starts_with(&format!("{{\"{kind}\":")));
    let found = if is_typed
        || begins(&["Item", "Items"]) && has(&[":{\"S\":\"", ":{\"N\":\"", ":{\"B\":\""])
    {
        "DynamoDB; use --format dynamodb, with --key-field for each key attribute"
    } else if begins(&["total_rows"]) || has(&["\"_rev\":", "\"value\":{\"rev\":"]) {
        "CouchDB; use --format couchdb"
    } else if begins(&["_id"]) || has(&["{\"$oid\":", "{\"$date\":", "{\"$number"]) {
        "MongoDB; use --format mongodb"
    } else if has(&["\"flags\":", "\"Flags\":"]) && has(&[",\"value\":\"", ",\"Value\":"]) {
        "Consul, whose values are in base64; use --format consul"
    } else {
        return None;
    };
    Some(format!("this looks like an export of {found}"))
}

/// Reads items one after the other, in arrays, or in the replies of their database.
pub(super) fn read(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let items = Items::new(options)?;
    if options.format == LoadFormat::Auto
        && let Some(advice) = recognize(source.peek(|head| head.contains(&b'}'))?)
    {
        return Err(Stop::Usage(format!("{advice}; --format json loads the objects as they are")));
    }
    let (name, members, lists): (_, &[&str], _) = match options.format {
        LoadFormat::Dynamodb => ("an export of DynamoDB", &SCAN, 1),
        LoadFormat::Couchdb => ("an export of CouchDB", &ALL_DOCS, 2),
        LoadFormat::Mongodb => ("an export of MongoDB", &[], 0),
        LoadFormat::Consul => ("an export of Consul", &[], 0),
        _ => ("JSON objects", &[], 0),
    };
    sink.detected(&format!("{name}{}", items.describe()))?;
    let mut pages = Pages::default();
    while let Some(byte) = next_token(source)? {
        if byte == b'[' {
            read_list(source, *b"[]", |source| read_item(source, &items, sink))?;
        } else if byte == b'{' && begins_reply(source, members)? {
            pages.read(source, &members[..lists], |source| read_item(source, &items, sink))?;
        } else {
            read_item(source, &items, sink)?;
        }
    }
    pages.finish(options)?;
    items.finish()
}

/// What the replies of a database say about the items that they lack.
#[derive(Default)]
struct Pages {
    /// The number of items in all replies.
    items: u64,
    /// The line in which the latest reply says that another one follows.
    continued_at: Option<u64>,
    /// The line in which the latest reply tells the number of all items, and that number.
    total: Option<(u64, u64)>,
}

impl Pages {
    /// Reads a reply, whose items are in a member of one of these names.
    fn read(
        &mut self,
        source: &mut Source,
        lists: &[&str],
        mut read_item: impl FnMut(&mut Source) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let first_line = source.line;
        let items_before = self.items;
        let mut has_list = false;
        self.continued_at = None;
        read_list(source, *b"{}", |source| {
            let name: String = parse(source)?;
            expect(source, b':')?;
            if lists.contains(&name.as_str()) {
                has_list = true;
                return read_list(source, *b"[]", |source| {
                    self.items += 1;
                    read_item(source)
                });
            }
            let is_set = next_token(source)? != Some(b'n');
            let line = source.line;
            skip_value(source)?;
            match name.as_str() {
                "LastEvaluatedKey" | "NextToken" if is_set => self.continued_at = Some(line),
                // Only an empty page of CouchDB's `_find` is certainly the last.
                "bookmark" if items_before < self.items => self.continued_at = Some(line),
                "total_rows" => {
                    self.total = serde_json::from_slice(&source.record).ok().map(|all| (line, all));
                }
                "_id" => return Err(NO_REPLY.into()),
                _ => {}
            }
            Ok(())
        })?;
        refuse([(!has_list, NO_ITEMS)]).map_err(|stop| stop.at(first_line))
    }

    fn finish(&self, options: &InputOptions) -> Result<(), Stop> {
        let short_at = self.total.filter(|&(_, all)| self.items < all).map(|(line, _)| line);
        let Some(line) = self.continued_at.or(short_at) else { return Ok(()) };
        options.doubt(Allow::Incomplete, MORE).map_err(|stop| stop.at(line))
    }
}

/// An item may have an attribute of the same name, but that is an object.
fn begins_reply(source: &mut Source, members: &[&str]) -> Result<bool, Stop> {
    fn first_member(head: &[u8]) -> Option<(&[u8], u8)> {
        let (name, value) = head.split_at(head.iter().position(|&byte| byte == b':')?);
        Some((name[1..].trim_ascii(), *value[1..].trim_ascii_start().first()?))
    }
    let head = source.peek(|head| first_member(head).is_some())?;
    Ok(first_member(head).is_some_and(|(name, first)| {
        first != b'{' && members.iter().any(|it| name == format!("\"{it}\"").as_bytes())
    }))
}

fn read_item(source: &mut Source, items: &Items<'_>, sink: &mut dyn Sink) -> Result<(), Stop> {
    if source.peek_byte()? != Some(b'{') {
        let is_ion = source.peek(|head| 4 <= head.len())?.starts_with(b"$ion");
        let problem = if is_ion { super::input::ION } else { "expected a JSON object" };
        return Err(problem.into());
    }
    let format = items.options.format;
    if format == LoadFormat::Consul {
        let ConsulKey { key, value, flags } = parse(source)?;
        let with_key = |stop: Stop| stop.with_key(key.as_bytes());
        if flags != 0 {
            items.options.doubt(Allow::LostFlags, FLAGS).map_err(with_key)?;
        }
        let value = unbase64(&value.unwrap_or_default())
            .map_err(|error| with_key(format!("`value` is not base64: {error}").into()))?;
        return sink.record(source.record_line, Record::new(key.into(), value));
    }
    let (raw, line) = (parse::<Box<RawValue>>(source)?, source.record_line);
    let item = Json::parse(&raw)?;
    let item = match format {
        LoadFormat::Dynamodb => dynamodb::item(item)?,
        LoadFormat::Mongodb => mongodb::plain(item),
        LoadFormat::Couchdb => match document(item, items.options)? {
            Some(document) => document,
            None => return Ok(()),
        },
        _ => item,
    };
    items.load(&item, line, sink)
}

/// The document in a row of CouchDB, without its revision. `None` if it is deleted, or no data.
fn document(mut row: Json, options: &InputOptions) -> Result<Option<Json>, Stop> {
    let mut document = match row.get("_id") {
        Some(_) => row,
        None => row.remove("doc").ok_or_else(|| {
            "the row has no document; request `_all_docs?include_docs=true`".to_owned()
        })?,
    };
    if document.is("null") || document.get("_deleted").is_some_and(|it| it.is("true")) {
        return Ok(None);
    }
    if matches!(document.get("_id"), Some(Json::Text(id)) if id.starts_with("_design/")) {
        return options.doubt(Allow::LostDesigns, DESIGN).map(|()| None);
    }
    if let Some(Json::Object(all)) = document.get("_attachments")
        && all.iter().any(|(_, attachment)| attachment.get("stub").is_some())
    {
        options.doubt(Allow::LostAttachments, ATTACHMENTS)?;
    }
    for name in ["_rev", "_revisions"] {
        document.remove(name);
    }
    Ok(Some(document))
}
