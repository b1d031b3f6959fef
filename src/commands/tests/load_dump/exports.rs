//! The exports of other databases.

use super::inputs::{loads, refuses};

const ORDER: &str = r#"{"user":{"S":"ada"},"id":{"N":"7"},"sum":{"N":"12345678901234567890.10"},"Items":{"L":[{"M":{"a":{"NULL":true}}},{"BOOL":false},{"NS":["1"]},{"B":"AP8="}]}}"#;
const PLAIN_ORDER: &str =
    r#"{"user":"ada","id":7,"sum":12345678901234567890.10,"Items":[{"a":null},false,[1],"AP8="]}"#;
const DYNAMODB: &str = "a.json --format dynamodb --key-field user --key-field id";
const MONGO: &str = r#"{"_id":{"$oid":"0123456789abcdef01234567"},"n":{"$numberLong":"9007199254740993"},"x":{"$numberDouble":"NaN"},"at":{"$date":{"$numberLong":"-1"}},"u":{"$binary":{"base64":"AAECAwQFBgcICQoLDA0ODw==","subType":"04"}}}"#;
const BINARY_ID: &str = r#"{"_id":{"$binary":{"base64":"YWRh","subType":"00"}}}"#;
const COUCH: &str = r#"{"total_rows":3,"offset":0,"rows":[
{"id":"_design/a","key":"_design/a","value":{"rev":"1-a"},"doc":{"_id":"_design/a","_rev":"1-a"}},
{"id":"ada","key":"ada","value":{"rev":"1-b"},"doc":{"_id":"ada","_rev":"1-b","n":1.0}},
{"id":"bob","key":"bob","value":{"rev":"2-c","deleted":true},"doc":null}
]}"#;
const CONSUL: &str =
    "[\n\t{\n\t\t\"key\": \"db/port\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"NTQzMg==\"\n\t}\n]\n";

#[tokio::test]
async fn dynamodb_is_read_from_an_export_a_scan_or_its_items() {
    let scan =
        format!("{{\n \"Items\": [{ORDER}],\n \"Count\": 1,\n \"ConsumedCapacity\": null\n}}");
    for text in [format!("{{\"Item\":{ORDER}}}\n"), scan, ORDER.to_owned()] {
        let err = loads(DYNAMODB, &text, &[("ada/7", PLAIN_ORDER)]).await;
        assert!(err.contains("key: `user`/`id`") && !err.contains("warning"), "{err}");
        refuses("a.json", &text, 0, "--format dynamodb").await;
        refuses("a.json --key-field user", &text, 0, "--format dynamodb").await;
    }
    let binary = r#"{"Item":{"k":{"B":"YWRh"}}}"#;
    loads("a.json --format dynamodb --key-field k", binary, &[("ada", r#"{"k":"YWRh"}"#)]).await;
}

#[tokio::test]
async fn the_other_json_exports_are_read_and_named_without_their_format() {
    let plain = r#"{"_id":"0123456789abcdef01234567","n":9007199254740993,"x":{"$numberDouble":"NaN"},"at":"1969-12-31T23:59:59.999Z","u":"00010203-0405-0607-0809-0a0b0c0d0e0f"}"#;
    for (format, text, loaded) in [
        ("mongodb", MONGO, ("0123456789abcdef01234567", plain)),
        ("mongodb", r#"[{"_id":1}]"#, ("1", r#"{"_id":1}"#)),
        ("mongodb", r#"{"_id":1,"n":{"S":"3"}}"#, ("1", r#"{"_id":1,"n":{"S":"3"}}"#)),
        ("mongodb", BINARY_ID, ("ada", BINARY_ID)),
        ("couchdb", r#"[{"_id":"a","_rev":"1-a"}]"#, ("a", r#"{"_id":"a"}"#)),
        ("consul", CONSUL, ("db/port", "5432")),
    ] {
        loads(&format!("a.json --format {format}"), text, &[loaded]).await;
        refuses("a.json", text, 0, &format!("--format {format}")).await;
        refuses("a.json --key-field key", text, 0, &format!("--format {format}")).await;
    }
    refuses("a.json", COUCH, 0, "--format couchdb").await;
    refuses("a.json --format couchdb", COUCH, 0, "a.json:2: this is a design document").await;
    let ada = [("ada", r#"{"_id":"ada","n":1.0}"#)];
    loads("a.json --format couchdb --allow lost-designs", COUCH, &ada).await;
    let nested = r#"{"a":{"b":1},"c":"x/y"}"#;
    loads("a.json --key-field a.b --key-field c", nested, &[("1/x/y", nested)]).await;
}

#[tokio::test]
async fn cqlsh_has_one_or_two_layers_of_backslashes() {
    let text = "a,\"b\"\n\u{a0}C:\\new";
    for (flag, cell) in
        [("", r#""a,\"b\"\\n\\xa0C:\\\\new""#), (" --escapes", r#""a,\"b\"\n\xa0C:\\new""#)]
    {
        let table = format!("id,note\r\n1,{cell}\r\n\u{feff}id,note\r\n2,\r\n");
        let command = format!("a.csv --format cqlsh --key-field id --value-column note{flag}");
        loads(&command, &table, &[("1", text), ("2", "")]).await;
        refuses("a.csv --key-column id", &table, 0, "--format cqlsh").await;
    }
    // Neither option fits these, so neither is advised.
    for rows in ["1,C:\\temp\n", "1,C:\\\\temp\n2,\"say \"\"hi\"\", then go\"\n", "1,C:\\\\Users\n"]
    {
        let command = "a.csv --format cqlsh --key-field id";
        let err = refuses(command, format!("id,note\n{rows}"), 0, "with its default options").await;
        assert!(!err.contains("--escapes"), "{err}");
    }
    let (old, new) = ("id,note\n1,\"C:\\\\temp\"\n", "id,note\n1,C:\\\\\\\\temp\n");
    refuses("a.csv --format cqlsh --key-field id", old, 0, "add --escapes").await;
    refuses("a.csv --format cqlsh --key-field id --escapes", new, 0, "leave out --escapes").await;
    refuses("a.csv", "key,value\ntv,\"black, 27\\\"\"\n", 0, "--format cqlsh").await;
    refuses("a.csv --format cqlsh --key-field id", "1,a\n2,b\n", 0, "HEADER = true").await;
    let command = "a.csv --format cqlsh --no-header --key-field 1 --key-field 2";
    loads(command, "a,007\n", &[("a/007", r#"{"1":"a","2":"007"}"#)]).await;
}

#[tokio::test]
async fn wrong_keys_and_values_are_named() {
    let deep = format!("{{\"_id\":1,\"a\":{}{}}}", "[".repeat(5000), "]".repeat(5000));
    for (command, text, cause) in [
        ("a --format dynamodb", ORDER, "its fields are `user`, `id`"),
        (DYNAMODB, r#"{"user":{"S":"a/b"},"id":{"N":"1"}}"#, "another --key-separator"),
        (DYNAMODB, r#"{"user":"ada"}"#, "`user`: expected a value with its type"),
        (DYNAMODB, r#"{"id":{"N":"1,2"}}"#, "`1,2` is not a number"),
        (DYNAMODB, r#"{"Metadata":{"WriteTimestampMicros":{"N":"1"}},"Keys":{}}"#, "incremental"),
        ("a", "$ion_1_0 {Item:{a:1,b:2}}", "Amazon Ion"),
        ("a --format mongodb", r#"{"_id":{"a":1}}"#, "--key-field _id.NAME"),
        ("a --format mongodb", &deep, "nested"),
        ("a --format couchdb", r#"{"rows":[{"id":"a"}]}"#, "include_docs=true"),
        ("a --format couchdb", r#"{"offset":5,"_id":"a"}"#, "put the documents into an array"),
        (DYNAMODB, r#"{"Count":5,"ScannedCount":5}"#, "no list of items"),
        ("a --format consul --key-field a", CONSUL, "no fields"),
        ("a.csv --key-field a", "a,b\n1,2\n", "--key-column"),
        ("a --key-field k --ttl-field t", r#"{"k":1,"t":"soon"}"#, "not a number of seconds"),
        ("a.json", r#"{"key":"a","value":{"x": NaN}}"#, "a.json:1: `NaN` is not JSON"),
        ("a --format mongodb", r#"{"_id":1,"x":-Infinity}"#, "`Infinity` is not JSON"),
    ] {
        refuses(command, text, 0, cause).await;
    }
}

#[tokio::test]
async fn a_whole_id_that_mongodb_holds_as_a_double_keeps_its_digits() {
    let items = ["{\"_id\":5.123456789E+09}", "{\"_id\":7E+09}", "{\"_id\":8.0}", "{\"_id\":8.5}"];
    let keys = ["5123456789", "7000000000", "8", "8.5"];
    loads("a --format mongodb", items.concat(), &Vec::from_iter(keys.into_iter().zip(items))).await;
    refuses("a --format mongodb", r#"{"_id":1.2345678901234568E+18}"#, 0, "exact digits").await;
}
