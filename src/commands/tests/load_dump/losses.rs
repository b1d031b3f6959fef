//! A load that would lose or change data writes nothing, and names the option that accepts it.

use super::inputs::{loads, refuses};
use crate::harness::line;
use tombolo_commands::Exit;
use tombolo_testing::fake::Region;

/// Checks that `command` stops at `line` and advises `option`, which then loads `expected`.
async fn needs(
    command: &str,
    text: impl AsRef<[u8]>,
    line: u64,
    option: &str,
    expected: &[(&str, &str)],
) {
    let name = command.split(' ').next().expect("a name");
    let err = refuses(command, &text, 0, &format!("{name}:{line}: ")).await;
    assert!(err.contains(option), "{err}");
    let err = loads(&format!("{command} {option}"), text, expected).await;
    assert!(!err.contains("warning"), "{err}");
}

#[tokio::test]
async fn rows_of_a_table() {
    let odd = "--allow odd-rows";
    needs("a.csv", "key,value\na,1\na,2\n", 3, "--allow repeated-keys", &[("a", "2")]).await;
    needs("a.csv", "key,value,ttl\na,1\n", 2, "--allow short-rows", &[("a", "1")]).await;
    needs("a.csv", "key,value\na,1\nTotal,1\n\n", 3, odd, &[("Total", "1"), ("a", "1")]).await;
    needs("a.csv", "key,value\nvalue,key\n", 2, odd, &[("value", "key")]).await;
    let details = "Email,admin\nName,Email\n";
    needs("a.csv --key-column email --value-column admin", details, 2, odd, &[("Name", "Email")])
        .await;
    needs("a.csv", "key,value\na ,1\n", 2, "--allow padding", &[("a ", "1")]).await;
    needs("a.csv", "key, value\na,   1\n", 2, "--allow padding", &[("a", "1")]).await;
    let titled = "Users\n\nExported,today\nkey,value\na,1\n";
    refuses("a.csv", titled, 0, "if line 4 is the header, add --skip-lines 3").await;
    loads("a.csv --skip-lines 3", titled, &[("a", "1")]).await;
    refuses("a.csv", "a\t1\n", 0, "use --format tsv").await;
}

#[tokio::test]
async fn quotes_and_backslashes() {
    for (name, header) in [("a.tsv", "\n"), ("a.csv", "key\tvalue\n")] {
        let path = format!("{header}a\tC:\\temp\\new\n");
        needs(name, &path, 2, "--literal", &[("a", "C:\\temp\\new")]).await;
        needs(name, &path, 2, "--escapes", &[("a", "C:\temp\new")]).await;
    }
    needs("a.tsv", "a\t\"1\"\n", 1, "--literal", &[("a", "\"1\"")]).await;
    needs("a.csv", "key\tvalue\na\t\"1\"\n", 2, "--quotes yes", &[("a", "1")]).await;
    for delimiter in [",", "\t"] {
        let joined = "key,value\na,\"Tide\nb,12\"\n".replace(',', delimiter);
        needs("a.csv", &joined, 2, "--quotes no", &[("a", "\"Tide"), ("b", "12\"")]).await;
        needs("a.csv", &joined, 2, "--quotes yes", &[("a", &format!("Tide\nb{delimiter}12"))])
            .await;
    }
    needs("a.csv", "key,value\ntv,27\\\" wide\n", 2, "--literal", &[("tv", "27\\\" wide")]).await;
}

#[tokio::test]
async fn lines_of_key_tab_value() {
    needs("a", "id\tname\na\t1\n", 1, "--header", &[("a", "1")]).await;
    needs("a", "name\tAda\n", 1, "--no-header", &[("name", "Ada")]).await;
    needs("a", "Users\t\nkey\tvalue\na\t1\n", 1, "--format csv", &[("a", "1")]).await;
    needs("a --header", "value\tkey\n1\ta\n", 1, "--format csv", &[("a", "1")]).await;
    needs("a", "a\t1\nb\t2\t3\n", 2, "--literal", &[("a", "1"), ("b", "2\t3")]).await;
    needs("a", "{\"key\":\"a\",\t\"value\":1}\n", 1, "--format jsonl", &[("a", "1")]).await;
    needs("a", "a\t1\n\u{feff}a\t2\n", 2, "--allow padding", &[("a", "1"), ("\u{feff}a", "2")])
        .await;
    needs("a", b"a\tZo\xeb\n", 1, "--allow binary", &[("a", "Zo\u{fffd}")]).await;
    needs("a", "a\t1\r2\n", 1, "--allow binary", &[("a", "1\r2")]).await;
}

#[tokio::test]
async fn headers_and_totals_show_in_the_other_rows() {
    let odd = "--allow odd-rows";
    needs(
        "a",
        "Stadt\tEinwohner\na\t1.200\nb\t7,5\n",
        1,
        "--header",
        &[("a", "1.200"), ("b", "7,5")],
    )
    .await;
    needs("a", "sku\tfruit\n1\tfig\n2\tkiwi\n", 1, "--header", &[("1", "fig"), ("2", "kiwi")])
        .await;
    needs("a", "a\tx\nb\t1\nc\t2\n", 1, "--no-header", &[("a", "x"), ("b", "1"), ("c", "2")]).await;
    // As `dump` writes it.
    loads("a --escapes", "a\tx\nb\t1\nc\t2\n", &[("a", "x"), ("b", "1"), ("c", "2")]).await;
    needs("a", "a\tx\nTotal:\t1\n", 2, odd, &[("Total:", "1"), ("a", "x")]).await;
    let all = [("Summe", "0.6"), ("a", "0.1"), ("b", "0.2"), ("c", "0.3")];
    needs("a", "a\t0.1\nb\t0.2\nc\t0.3\nSumme\t0.6\n", 4, odd, &all).await;
    needs("a.csv", "key,value\na,0.1\nb,0.2\nc,0.3\nSumme,0.6\n", 5, odd, &all).await;
    for values in ["1 2 3", "0 0 5 5", "1 2 3 6 7", "x 1 2 y", "1e3 1 2"] {
        let rows = Vec::from_iter(["a", "b", "c", "d", "e"].into_iter().zip(values.split(' ')));
        let text: String = rows.iter().map(|(key, value)| format!("{key}\t{value}\n")).collect();
        loads("a", text, &rows).await;
    }
}

#[tokio::test]
async fn couchdb_tells_that_it_has_more_documents() {
    let couchdb = "a --format couchdb";
    let both = [("a", r#"{"_id":"a"}"#), ("b", r#"{"_id":"b"}"#)];
    let page = |id| format!(r#"{{"total_rows":2,"rows":[{{"doc":{{"_id":"{id}"}}}}]}}"#);
    needs(couchdb, page("a"), 1, "--allow incomplete", &both[..1]).await;
    loads(couchdb, page("a") + &page("b"), &both).await;
    let found = r#"{"docs":[{"_id":"a"}],"bookmark":"g1"}"#;
    needs(couchdb, found, 1, "--allow incomplete", &both[..1]).await;
    loads(couchdb, format!(r#"{found}{{"docs":[],"bookmark":"g1"}}"#), &both[..1]).await;
}

#[tokio::test]
async fn sets_are_not_merged_for_lack_of_their_rule() {
    let member = r#"{"key":"a","type":"set","value":"1"}"#;
    refuses("a -n unknown", member, 0, "--merge keeps them").await;
}

#[tokio::test]
async fn exports() {
    let incomplete = "--allow incomplete";
    let expiries = "--allow lost-expiries";
    needs("a", r#"{"kvs":[{"key":"YQ==","lease":7}]}"#, 1, expiries, &[("a", "")]).await;
    needs("a", r#"{"kvs":[{"key":"YQ=="}],"more":true}"#, 1, incomplete, &[("a", "")]).await;

    let dynamodb = "a --format dynamodb --key-field k";
    let page = "{\"Items\":[{\"k\":{\"S\":\"a\"}}],\"LastEvaluatedKey\":{\"k\":{\"S\":\"a\"}}}\n";
    let item = [("a", r#"{"k":"a"}"#)];
    needs(dynamodb, page, 1, incomplete, &item).await;
    loads(dynamodb, format!("{page}{{\"Items\":[]}}"), &item).await;
    needs(&format!("{dynamodb} --expires-field k"), r#"{"k":{"S":"a"}}"#, 1, expiries, &item).await;
    let typed = r#"{"key":{"S":"a"},"value":1}"#;
    needs("a", typed, 1, "--format jsonl", &[(r#"{"S":"a"}"#, "1")]).await;

    let stub = r#"{"_id":"a","_attachments":{"f":{"stub":true}}}"#;
    needs("a --format couchdb", stub, 1, "--allow lost-attachments", &[("a", stub)]).await;
    let flags = r#"[{"key":"a","flags":1,"value":""}]"#;
    needs("a --format consul", flags, 1, "--allow lost-flags", &[("a", "")]).await;
}

#[tokio::test]
async fn a_stream_stops_before_the_doubtful_record() {
    let region = Region::start(1).await;
    let load = line("load -").input("a\t1\na\t2\nb\t3\n").at(&region).await;
    let cause = "standard input:2: key \"a\": line 1 has the same key";
    assert!(load.exit == Exit::Other && load.err.contains(cause), "{}", load.err);
    assert_eq!(region.values("default"), [("a".into(), "1".into())]);
}
