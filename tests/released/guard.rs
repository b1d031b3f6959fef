//! The comparison notices what breaks programs, and accepts additions.

use tempfile::TempDir;

use crate::released::listing::Listing;
use crate::released::{CLIENT, CONFIGURATION, ERRORS, HTTP, INTERFACES, Interface, METRICS, PROTO};
use crate::released::{INTERNAL, QUESTIONS, Version, client, flags, releases};

/// Describes a version that consists of one file.
fn list(interface: &Interface, path: &str, text: &str) -> Listing {
    let root = TempDir::new().expect("a directory");
    let file = root.path().join(path);
    std::fs::create_dir_all(file.parent().expect("a folder")).expect("created");
    std::fs::write(file, text).expect("written");
    (interface.list)(&Version { root: root.path().to_owned(), ..Version::current() })
}

/// Replacements in a text.
pub(crate) type Edits<'a> = &'a [(&'a str, &'a str)];

/// Checks that each of the `breaking` edits of a text is noticed, and none of the `harmless` ones.
pub(crate) fn check(
    compare: impl Fn(&str) -> Vec<String>,
    text: &str,
    breaking: Edits,
    harmless: Edits,
) {
    for (edits, is_breaking) in [(breaking, true), (harmless, false)] {
        for (old, new) in edits {
            assert!(text.contains(old), "{old}");
            let breaks = compare(&text.replace(old, new));
            assert_eq!(!breaks.is_empty(), is_breaking, "`{old}` to `{new}`: {breaks:?}");
        }
    }
}

fn check_file(interface: &Interface, path: &str, text: &str, breaking: Edits, harmless: Edits) {
    let released = Listing::parse(&list(interface, path, text).render());
    let compare = |text: &str| (interface.breaks)(&released, &list(interface, path, text));
    check(compare, text, breaking, harmless);
}

#[test]
fn the_loss_of_a_released_fact_is_noticed_in_every_interface() {
    for interface in &INTERFACES {
        let release = releases().pop().expect("a release");
        let released = interface.released(&release);
        assert_eq!((interface.breaks)(&released, &released), [""; 0]);
        let mut current = released.clone();
        let facts = current.0.values_mut().next().expect("a subject");
        let lost = facts.pop_first().expect("a fact");
        let breaks = (interface.breaks)(&released, &current);
        assert!(matches!(&breaks[..], [only] if only.ends_with(&lost)), "{lost}: {breaks:?}");
    }
}

#[test]
fn a_break_passes_only_if_the_changelog_lists_it_for_its_interface() {
    let found = ["Client | fn get".to_owned()].into();
    let listed = "- Call `read` instead of `get`.\n  <!-- breaks client: Client | fn get -->\n";
    assert_eq!(CLIENT.unlisted(&found, listed), [""; 0]);
    assert_eq!(CLIENT.unlisted(&found, ""), ["<!-- breaks client: Client | fn get -->"]);
    assert_eq!(PROTO.unlisted(&found, listed).len(), 1);
    assert_eq!(CLIENT.unlisted(&[].into(), listed), ["listed, but intact: Client | fn get"]);
}

const LIBRARY: &str = "
    pub use a::{Config, Got, Kind, Open, Put};
    #[derive(Clone, Debug)] pub struct Got { pub key: Bytes }
    #[derive(Default)] pub struct Config { pub size: u32 }
    pub enum Kind { Small, Large(u8) }
    #[non_exhaustive] pub enum Open { One }
    pub struct Put { hidden: u8 }
    impl Put { pub fn ttl(self, ttl: Duration) -> Got { todo() } }
    impl IntoFuture for Put { type Output = Result<Got>; }
    macro_rules! options { ($($it:ty),*) => {$(
        impl $it { pub fn session(mut self, session: &$crate::Session) -> Self { self } }
    )*}; }
    options!(Put);";

#[test]
fn changes_of_the_client_api_are_noticed() {
    let breaking = [
        ("Kind, ", ""),
        ("Got", "GetResult"),
        ("pub key", "key"),
        ("key: Bytes", "key: Bytes, pub time: u64"),
        ("Clone, ", ""),
        ("pub struct Config", "#[non_exhaustive] pub struct Config"),
        ("Small,", "Small, Medium,"),
        ("Large(u8)", "Large(u16)"),
        ("pub fn ttl", "pub(crate) fn ttl"),
        ("ttl: Duration", "ttl: u64"),
        ("Result<Got>", "Got"),
        ("options!(Put);", ""),
        ("&$crate::Session", "$crate::Session"),
    ];
    let harmless = [
        ("size: u32", "size: u32, pub depth: u32"),
        ("{ One }", "{ One, Two }"),
        ("hidden: u8", "other: u16"),
        ("(self, ttl: Duration)", "(mut self, time: std::time::Duration,)"),
        ("impl Put {", "impl Put { pub fn more(&self) {}"),
    ];
    check_file(&CLIENT, "src/client/lib.rs", LIBRARY, &breaking, &harmless);

    let list = |text: &str| list(&CLIENT, "src/client/lib.rs", text);
    let renamed = list(&(LIBRARY.replace("Got", "GetResult") + "pub type Got = GetResult;"));
    assert_eq!(client::breaks(&list(LIBRARY), &renamed), [""; 0]);
    let added = list(&format!("{LIBRARY} pub use b::New; pub enum New {{ One }}"));
    assert_eq!(client::closed_new_types(&[list(LIBRARY)], &added), ["New"]);
}

#[test]
fn changes_of_the_protocol_are_noticed() {
    let text = "syntax = \"proto3\"; package tombolo.v1;
        service Kv { rpc Get(Key) returns (Key); }
        message Key { bytes key_name = 1; }
        enum Rule { RULE_NONE = 0; RULE_LWW = 1; }";
    let breaking = [
        ("rpc Get", "rpc Read"),
        ("returns (Key)", "returns (stream Key)"),
        ("bytes key_name = 1;", ""),
        ("key_name = 1", "name = 1"),
        ("key_name = 1", "key_name = 2"),
        ("key_name = 1", "key_name = 1 [json_name = \"k\"]"),
        ("bytes", "repeated bytes"),
        ("bytes", "string"),
        ("RULE_LWW = 1;", ""),
    ];
    let harmless = [("key_name = 1;", "key_name = 1; bool more = 2;")];
    check_file(&PROTO, "proto/tombolo/v1/kv.proto", text, &breaking, &harmless);
    let text = text.replace("tombolo.v1", "tombolo.internal.v1");
    check_file(&INTERNAL, "proto/tombolo/internal/v1/raft.proto", &text, &breaking, &harmless);
}

const QUESTION: &str = r#"
    #[derive(Clone, prost::Message)]
    struct List {
        #[prost(uint32, tag = "1")] namespace: u32,
        #[prost(uint32, tag = "2")] limit: u32,
        #[prost(bytes = "bytes", optional, tag = "3")] after: Option<Bytes>,
        #[prost(oneof = "Filter", tags = "4, 5")] filter: Option<Filter>,
    }
    #[derive(Message)] struct Page { #[prost(message, repeated, tag = "1")] rows: Vec<pb::Row> }
    #[derive(prost::Oneof)]
    enum Filter { #[prost(string, tag = "4")] Name(String), #[prost(bool, tag = "5")] All(bool) }
    #[derive(prost::Enumeration)] enum Order { Up = 0, Down = 1 }
    impl Question for List { const NAME: &'static str = "list rows"; type Answer = Page; }"#;

#[test]
fn changes_of_questions_are_noticed() {
    let breaking = [
        (r#"tag = "2""#, r#"tag = "6""#),
        (r#"uint32, tag = "2""#, r#"sint32, tag = "2""#),
        (r#"#[prost(uint32, tag = "2")] limit: u32,"#, ""),
        ("limit", "count"),
        ("optional, ", ""),
        ("repeated", "optional"),
        ("pb::Row", "pb::Cell"),
        ("4, 5", "4"),
        (r#"bool, tag = "5""#, r#"bool, tag = "6""#),
        ("Down = 1", "Down = 2"),
        ("list rows", "list-rows"),
        ("Question for List", "Question for Page"),
        ("Answer = Page", "Answer = Self"),
        ("struct Page", "struct Rows"),
    ];
    let harmless = [
        ("limit: u32,", r#"limit: u32, #[prost(bool, tag = "6")] more: bool,"#),
        (r#"uint32, tag = "2""#, "tag = 2, uint32"),
        (r#"bytes = "bytes""#, r#"bytes = "vec""#),
        ("pb::Row", "v1::Row"),
        ("Question for", "ask::Question for"),
        ("Down = 1", "Down = 1, Any = 2"),
    ];
    check_file(&QUESTIONS, "src/service/list.rs", QUESTION, &breaking, &harmless);
}

#[test]
fn questions_are_found_in_any_crate_and_module_but_not_in_tests() {
    let released = list(&QUESTIONS, "src/service/list.rs", QUESTION);
    let moved = |module: &str| {
        list(&QUESTIONS, "src/control/split/ask.rs", &format!("{module} {{ {QUESTION} }}"))
    };
    assert_eq!(released.0.len(), 5, "{released:?}");
    assert_eq!(moved("mod inner"), released);
    assert_eq!(moved("#[cfg(test)] mod tests"), Listing::default());
}

#[test]
#[should_panic(expected = "directly in a module")]
fn a_message_that_a_macro_declares_is_refused() {
    list(&QUESTIONS, "src/service/list.rs", &format!("declare! {{ {QUESTION} }}"));
}

#[test]
#[should_panic(expected = "is declared twice")]
fn two_messages_with_one_name_are_refused() {
    list(&QUESTIONS, "src/service/list.rs", &QUESTION.replace("struct Page", "struct List"));
}

#[test]
fn changes_of_flags_are_noticed() {
    let text = "Usage: tombolo load [OPTIONS] <FILE>\n\n\
        Arguments:\n  <FILE>  Input\n\n\
        Options:\n  -o, --output <FORMAT>  Format [possible\n          values: json, raw]\n      \
        --resume           Skip\n";
    let list = |text: &str| {
        let mut listing = Listing::default();
        flags::add_command(&mut listing, "tombolo load", text);
        listing
    };
    let breaking = [
        ("--resume", "--continue"),
        ("--resume ", "--resume <N>"),
        ("-o,", "   "),
        ("json, ", ""),
        ("[OPTIONS]", "[OPTIONS] --output <FORMAT>"),
        ("  <FILE>  Input\n", "  <FILE>  Input\n  <OTHER>  Input\n"),
    ];
    let harmless = [("<FILE>", "[PATH]"), ("raw]", "raw, csv]"), ("Skip", "Skip\n      --more")];
    check(|new| list(text).breaks(&list(new)), text, &breaking, &harmless);
}

#[test]
fn changes_of_keys_metrics_and_reasons_are_noticed() {
    let text = "| `log.format` | one of text, json | `\"text\"` | Format. |\n";
    let breaking = [("log.format", "log.style"), (", json", ""), ("`\"text\"`", "required")];
    let harmless = [("json", "json, xml"), ("Format.", "The format.")];
    check_file(&CONFIGURATION, "docs/reference/config.md", text, &breaking, &harmless);

    let text = "| `tombolo_term` | gauge | `shard` | The term. |\n";
    let breaking = [("_term", "_raft_term"), ("gauge", "counter"), ("`shard`", "")];
    check_file(
        &METRICS,
        "docs/reference/metrics.md",
        text,
        &breaking,
        &[("`shard`", "`a`, `shard`")],
    );

    let text = "| [`KEY_EMPTY`](#key_empty) | INVALID_ARGUMENT | no |\n";
    let breaking = [("KEY_EMPTY", "NO_KEY"), ("INVALID_ARGUMENT", "NOT_FOUND")];
    check_file(&ERRORS, "docs/reference/errors.md", text, &breaking, &[]);
}

#[test]
fn changes_of_http_operations_are_noticed() {
    let text = r##"{
        "paths": {"/v1/kv/{key}": {"put": {
            "operationId": "Put",
            "parameters": [
                {"in": "query", "name": "ttl", "schema": {"type": "string"}},
                {"$ref": "#/components/parameters/Match"}],
            "requestBody": {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/In"}}}},
            "responses": {"200": {
                "headers": {"ETag": {}},
                "content": {"application/x-ndjson": {"x-itemSchema": {"$ref": "#/components/schemas/Out"}}}}}}}},
        "components": {
            "parameters": {"Match": {"in": "header", "name": "If-Match", "schema": {"type": "string"}}},
            "schemas": {
                "In": {"type": "object", "additionalProperties": false, "properties": {"data": {"type": "string", "format": "byte"}}},
                "Out": {"type": "object", "required": ["dots"], "properties": {
                    "dots": {"type": "array", "items": {"type": "integer"}},
                    "rule": {"anyOf": [{"enum": ["LWW", "MAX"]}, {"type": "null"}]}}}}}}"##;
    let breaking = [
        ("/v1/kv", "/v2/kv"),
        (r#""put""#, r#""post""#),
        (r#""Put""#, r#""Write""#),
        ("ttl", "expiry"),
        (r#""ttl","#, r#""ttl", "required": true,"#),
        ("If-Match", "Context"),
        (r#""requestBody": {"#, r#""requestBody": {"required": true, "#),
        ("application/json", "text/plain"),
        ("200", "201"),
        (r#""ETag": {}"#, ""),
        ("schemas/Out", "schemas/In"),
        (r#""data""#, r#""value""#),
        (r#", "format": "byte""#, ""),
        ("false,", r#"false, "required": ["data"],"#),
        (r#"["dots"]"#, "[]"),
        ("integer", "string"),
        (r#", "MAX""#, ""),
    ];
    let harmless = [
        (r#""paths": {"#, r#""paths": {"/v1/new": {"get": {"operationId": "New"}},"#),
        (r#""parameters": ["#, r#""parameters": [{"in": "query", "name": "new", "schema": {}},"#),
        (r#""properties": {"#, r#""properties": {"new": {"type": "boolean"},"#),
        (r#"["dots"]"#, r#"["dots", "rule"]"#),
        (r#""MAX""#, r#""MAX", "MIN""#),
        (r#""Put","#, r#""Put", "description": "Writes.","#),
    ];
    check_file(&HTTP, "docs/reference/openapi.json", text, &breaking, &harmless);
}

#[test]
fn changes_of_other_http_routes_are_noticed() {
    let text = r#"const PAGE: &str = "/console/"; router.route("/livez", get(live));"#;
    let breaking = [("/livez", "/healthz"), ("/console/", "/ui/")];
    let harmless = [("PAGE", "CONSOLE"), (".route(", ".route(\"/new\", get(new)).route(\n")];
    check_file(&HTTP, "src/http/files.rs", text, &breaking, &harmless);
}
