//! Files as people and other programs save them.

use crate::harness::{CommandOutput, line};
use std::io::Write;
use tombolo_commands::Exit;
use tombolo_testing::fake::Region;

const USERS: [(&str, &str); 2] = [("user:1", "Ada"), ("user:2", "Zoë")];

/// Loads a file into an empty region. `command` begins with the file's name.
async fn load(command: &str, content: impl AsRef<[u8]>) -> (CommandOutput, Vec<(String, String)>) {
    let (region, dir) = (Region::start(1).await, tempfile::tempdir().expect("a directory"));
    let mut words = command.split(' ');
    let file = dir.path().join(words.next().expect("a name"));
    std::fs::write(&file, content).expect("write file");
    let output = words.fold(line("load").word(&file), |it, word| it.word(word)).at(&region).await;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let values = region.values("default");
    if values.is_empty() {
        assert_eq!(dir.path().read_dir().expect("a directory").count(), 1, "no resume file");
    }
    (output, values.iter().map(|(key, value)| (text(key), text(value))).collect())
}

/// Returns standard error.
pub(super) async fn loads(
    command: &str,
    content: impl AsRef<[u8]>,
    expected: &[(&str, &str)],
) -> String {
    let (output, values) = load(command, content).await;
    assert_eq!(output.exit, Exit::Ok, "{command}: {}", output.err);
    let values: Vec<_> = values.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    assert_eq!(values, expected, "{command}: {}", output.err);
    output.err
}

/// Returns standard error.
pub(super) async fn refuses(
    command: &str,
    content: impl AsRef<[u8]>,
    loaded: usize,
    cause: &str,
) -> String {
    let (output, values) = load(command, content).await;
    assert!(output.exit != Exit::Ok && output.err.contains(cause), "{command}: {}", output.err);
    assert_eq!(values.len(), loaded, "{command}: {values:?}");
    output.err
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("compressed");
    encoder.finish().expect("compressed")
}

#[tokio::test]
async fn every_format_is_read_with_any_encoding_line_end_and_compression() {
    let array = "[\n  {\n    \"key\": \"user:1\",\n    \"value\": \"Ada\"\n  },\n\
                 {\"key\": \"user:2\", \"value\": \"Zo\\u00eb\"}\n]\n";
    let lines =
        "{\"key\":\"user:1\",\"value\":\"Ada\"}\n  \n{\"key\":\"user:2\",\"value\":\"Zoë\"}\n";
    for (name, text, format) in [
        ("a.tsv", "user:1\tAda\n \n\t\nuser:2\tZoë\n", "key TAB value"),
        ("a.jsonl", lines, "JSON lines"),
        ("a.json", array, "a JSON array"),
        ("a.csv", "key,value\nuser:1,Ada\n\n,\nuser:2,Zoë\n", "CSV with commas and a header"),
    ] {
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        let (front, back) = text.as_bytes().split_at(9);
        for (bytes, layers) in [
            (text.trim_end().as_bytes().to_vec(), ""),
            (marked.as_bytes().to_vec(), ""),
            (text.replace('\n', "\r").into_bytes(), "CR line ends, "),
            (utf16(u16::to_le_bytes), "UTF-16, "),
            (gzip(&utf16(u16::to_be_bytes)), "gzip, UTF-16, "),
            ([gzip(front), gzip(back)].concat(), "gzip, "),
            (zstd::encode_all(text.as_bytes(), 1).unwrap(), "zstd, "),
        ] {
            for name in [name, "unnamed"] {
                let err = loads(name, &bytes, &USERS).await;
                assert!(err.contains(&format!("{name}: {layers}{format}")), "{err}");
                assert!(!err.contains("warning"), "{err}");
            }
        }
    }
}

#[tokio::test]
async fn a_file_that_is_cut_off_or_of_another_kind_is_refused() {
    let packed = gzip(b"a\t1\nb\t2\n");
    refuses("a.tsv.gz", &packed[..packed.len() - 4], 2, "cut off").await;
    let packed = zstd::encode_all(&b"a\t1\nb\t2\n"[..], 1).unwrap();
    refuses("a.tsv.zst", &packed[..packed.len() - 2], 1, "cut off").await;
    refuses("a.json", r#"[{"key":"a","value":"1"},"#, 1, "expected `]` before the end").await;
    refuses("a.json", r#"[["a","1"]]"#, 0, "expected a JSON object").await;
    refuses("a.xlsx", b"PK\x03\x04\x14\0", 0, "save the sheet as CSV").await;
    refuses("a.csv", b"key,value\na,Zo\xeb\n", 0, "a.csv:2: key \"a\": the row is not UTF-8").await;
    refuses("a.jsonl", b"{\"key\":\"a\",\"value\":\"\xeb\"}", 0, "is not UTF-8").await;
}

#[tokio::test]
async fn tsv_that_may_mean_something_else_is_refused_or_warned_of() {
    let three = "user:1\tAda\t3600\n";
    refuses("a.tsv", three, 0, "a.tsv:1: key \"user:1\": the line has 3 columns").await;
    let err = loads("a.tsv --format tsv", three, &[("user:1", "Ada\t3600")]).await;
    assert!(err.contains("a.tsv:1: the value contains a TAB"), "{err}");
    loads("a.tsv --no-header --value-column 2", three, &USERS[..1]).await;

    let header = "key\tvalue\nuser:1\tAda\n";
    let err = loads("a.tsv", header, &[("key", "value"), USERS[0]]).await;
    assert!(err.contains("--header skips it"), "{err}");
    loads("a.tsv --header", header, &USERS[..1]).await;

    let swapped = "Value\tKey\nAda\tuser:1\n";
    let err = loads("a.tsv --header", swapped, &[("Ada", "user:1")]).await;
    assert!(err.contains("a.tsv:1: the first column is loaded as the key"), "{err}");
    loads("a.tsv --header --format csv", swapped, &USERS[..1]).await;

    let titled = "Users\t\nkey\tvalue\nuser:1\tAda\n";
    let err = loads("a.tsv", titled, &[("Users", ""), ("key", "value"), USERS[0]]).await;
    assert!(err.contains("a.tsv:1: this may be a title"), "{err}");
    loads("a.tsv --format csv", titled, &USERS[..1]).await;

    let json = "user:1\t{\"note\":\"one\\ntwo\"}\n";
    let err = loads("a.tsv", json, &[("user:1", "{\"note\":\"one\ntwo\"}")]).await;
    assert!(err.contains("--literal keeps them"), "{err}");
    loads("a.tsv --literal", json, &[("user:1", r#"{"note":"one\ntwo"}"#)]).await;

    let err = loads("a.tsv", "a\t\"1\"\nb\t\"2\"\n", &[("a", "\"1\""), ("b", "\"2\"")]).await;
    assert_eq!(err.matches("the quotes are loaded as data").count(), 1, "{err}");
    refuses("a.tsv", "a\t1\rb\t2\r\n", 0, "both CR and LF").await;
}

#[tokio::test]
async fn files_of_earlier_releases_load_whatever_their_name() {
    let lines =
        "{\"key\":\"user:1\",\"value\":\"Ada\"}\n{\"key_b64\":\"dXNlcjoy\",\"value\":\"Zoë\"}\n";
    for name in ["a.tsv", "a.csv", "a.json", "a.jsonl.gz"] {
        loads(name, lines, &USERS).await;
    }
    loads("a.csv", "user:1\tAda\nuser:2\tZo\\xc3\\xab\n", &USERS).await;
    loads("a", "{\"a\"}\tb,c\n \t\n[{\ta\rb\n", &[(" ", ""), ("[{", "a\rb"), ("{\"a\"}", "b,c")])
        .await;
    loads("a.csv", "", &[]).await;
}

#[tokio::test]
async fn a_table_is_found_below_its_title_with_any_delimiter() {
    for text in [
        "Users, March\n\nExported;2026-03-01\n\nKey ;VALUE\nuser:1;Ada\nuser:2;Zoë\n",
        "\"value\"\t\"key\"\n\"Ada\"\t\"user:1\"\nZoë\tuser:2\n",
        "sep=|\nkey|value\nuser:1|Ada\nuser:2|Zoë\n",
        "key, value\nuser:1, \"Ada\"\nuser:2, Zoë\n",
        "Users,,,\n,key,value,\n,user:1,Ada,\n,key,value,\n,user:2,Zoë,\n",
    ] {
        loads("a.csv", text, &USERS).await;
    }
    loads("a.csv --no-header", "user:1;Ada\nuser:2;Zoë\n", &USERS).await;
    let quoted = "key;value\na;\"1,5; \"\"x\"\"\n\ny\"\nb;'=1\\n\n";
    loads("a.csv", quoted, &[("a", "1,5; \"x\"\n\ny"), ("b", "'=1\\n")]).await;
}

#[tokio::test]
async fn the_value_is_one_column_or_the_whole_row() {
    let text = "User ID,4711\nUser ID,Name,Zip\nuser:1,Ada,007\nuser:2,Zoë,\n";
    loads("a.csv --key-column user_id --value-column name", text, &USERS).await;
    let rows = [
        ("user:1", r#"{"User ID":"user:1","Name":"Ada","Zip":"007"}"#),
        ("user:2", r#"{"User ID":"user:2","Name":"Zoë","Zip":""}"#),
    ];
    let err = loads("a.csv --key-column user_id", text, &rows).await;
    assert!(err.contains("key: column `User ID`, value: the whole row as JSON"), "{err}");
    let err =
        loads("a.csv --key-column a --value-column b", "a,b\nx,1\nx,2\n", &[("x", "2")]).await;
    assert!(err.contains("a.csv:3: an earlier row has the same key"), "{err}");
}

#[tokio::test]
async fn an_ambiguous_or_malformed_table_is_refused_with_the_cause() {
    for (command, text, loaded, cause) in [
        (
            "a.csv",
            "id,name\n1,Ada\n",
            0,
            "begins with `id`, `name`; name the key with --key-column",
        ),
        ("a.csv", "key,value,note\na,1,x\n", 0, "--value-column value, or --whole-row"),
        ("a.csv --value-column x", "key,value\na,1\n", 0, "there is no column `x`"),
        ("a.csv", "key,a,a\n1,2,3\n", 0, "several columns are called `a`"),
        ("a.csv --no-header", "a;1,5\nb;2,5\n", 0, "choose one with --delimiter"),
        (
            "a.csv",
            "key,value\r\na,\"1\r\n\"\r\nb,1,5\r\n",
            1,
            "a.csv:4: key \"b\": the row has 3 cells",
        ),
        ("a.csv", "key,value\na,1\nb,\"2\nc,3\n", 1, "a.csv:3: key \"b\": a quote is not closed"),
        (
            "a.csv",
            "key,value\na,\"1\nb,\"2\"\n",
            0,
            "a.csv:2: key \"a\": text follows a closing quote",
        ),
        (
            "a.csv",
            "key,value\na,1\nExported by Ada\n",
            1,
            "a.csv:3: key \"Exported by Ada\": the row has 1 cell",
        ),
        ("a.csv", "key,value\n,1\n", 0, "a.csv:2: the key, in column `key`, is empty"),
        ("a.jsonl --key-column id", "{\"id\":1}\n", 0, "are for CSV"),
    ] {
        refuses(command, text, loaded, cause).await;
    }
}

#[tokio::test]
async fn json_values_keep_their_digits_and_their_order() {
    let text = r#"{"key":"user:1","value":{ "name": "A \" da\\", "age": [1.50, 1e3] }}
{"value":123456789012345678901234567890.10,"key":7}{"key":"on","value":true}"#;
    let expected = [
        ("7", "123456789012345678901234567890.10"),
        ("on", "true"),
        ("user:1", r#"{"name":"A \" da\\","age":[1.50,1e3]}"#),
    ];
    loads("a.jsonl", text, &expected).await;
}

#[tokio::test]
async fn the_output_of_etcdctl_is_loaded() {
    let text = r#"{"header":{"cluster_id":1,"member_id":2,"revision":3,"raft_term":2},"kvs":[{"key":"L2FwcC9h","create_revision":2,"mod_revision":2,"version":1,"value":"b25l"}],"count":1}"#;
    let err = loads("etcdctl.json", text, &[("/app/a", "one")]).await;
    assert!(err.contains("the JSON of etcdctl") && !err.contains("warning"), "{err}");
    loads("a", r#"{"header":{"revision":3}}"#, &[]).await;
    let part =
        "{\n \"count\": 9,\n \"kvs\": [{\"key\": \"YQ==\", \"lease\": 7}],\n \"more\": true\n}";
    let err = loads("a", part, &[("a", "")]).await;
    assert!(err.contains("will not expire") && err.contains("had more keys"), "{err}");
}

#[tokio::test]
async fn an_error_is_one_line_without_the_escape_sequences_of_the_file() {
    let text = r#"{"key":"a","value":"b","\u001b[31mred\nsecond line":1}"#;
    let err = refuses(
        "a.jsonl",
        text,
        0,
        "a.jsonl:1: key \"a\": unknown field `\\x1b[31mred\\nsecond line`",
    )
    .await;
    assert!(!err.contains('\x1b'), "{err}");
    let err = loads("a.csv --value-column \x1b[2J", "key,\x1b[2J\na,1\n", &[("a", "1")]).await;
    assert!(!err.contains('\x1b'), "{err}");
}

#[tokio::test]
async fn rows_above_a_cell_called_key_are_not_dropped_silently() {
    let shop = "sku,category,name\n1,lock,Padlock\n3,key,Door key\n4,chain,Chain\n";
    refuses("a.csv", shop, 0, "begins with `sku`, `category`, `name`").await;
    let words = [("door", "Tür"), ("key", "Schlüssel"), ("lock", "Schloss")];
    loads("a.csv", "door\tTür\nkey\tSchlüssel\nlock\tSchloss\n", &words).await;
    loads("a.csv", "a\t1\nb\tx,key,y\n", &[("a", "1"), ("b", "x,key,y")]).await;
    let err =
        loads("a.csv --key-column key --value-column door_key", shop, &[("chain", "Chain")]).await;
    assert!(err.contains("a.csv:1: this row is skipped as a title"), "{err}");
    let err =
        loads("a.csv --value-column name", "Users\nkey,name\nuser:1,Ada\n", &USERS[..1]).await;
    assert!(!err.contains("warning"), "{err}");
}

#[tokio::test]
async fn a_title_that_is_taken_for_the_header_is_warned_of() {
    for table in ["Email,Name\na@x,Ada\n", "Name,Email\nAda,a@x\n"] {
        let text = format!("Email,admin@x.org\nExported,today\n\n{table}");
        let (output, _) = load("a.csv --key-column email", text).await;
        assert!(output.err.contains("a.csv:4: this row names the key column"), "{}", output.err);
    }
}

#[tokio::test]
async fn joined_files_may_each_have_a_mark_and_a_header() {
    let json = |key, value| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}");
    let joined = |header: &str, row: &dyn Fn(&'static str, &'static str) -> String| {
        USERS.map(|(key, value)| format!("\u{feff}{header}{}\r\n", row(key, value))).concat()
    };
    let (tsv, csv) =
        (|key, value| format!("{key}\t{value}"), |key, value| format!("{key},{value}"));
    loads("a.jsonl", joined("", &json), &USERS).await;
    // Released versions dump such keys without an escape.
    let keys = [("k", "new"), ("\u{feff}k", "stale")];
    let err = loads("a.tsv", "k\tnew\n\u{feff}k\tstale\n", &keys).await;
    assert!(err.contains("a.tsv:2: the key begins with a byte order"), "{err}");
    loads("a.tsv --header", joined("id\tname\n", &tsv), &USERS).await;
    for header in ["key,value\r\n", "\"key\",\"value\"\r\n"] {
        let err = loads("a.csv", joined(header, &csv), &USERS).await;
        assert!(err.contains("a.csv:3: the header is repeated"), "{err}");
    }
    let (output, _) = load("a.csv --no-header", joined("", &csv)).await;
    assert!(output.err.contains("a.csv:2: the key begins with a byte order"), "{}", output.err);
}

#[tokio::test]
async fn utf16_without_a_mark_is_not_loaded_as_bytes() {
    for text in ["名前\t山田太郎\n住所\t東京都\n", "ключ\tзначение\nдва\tтри\n"]
    {
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = text.encode_utf16().flat_map(order).collect();
            assert!(refuses("a.tsv", bytes, 0, "probably UTF-16").await.contains("--format tsv"));
        }
    }
    loads("a.tsv --format tsv", "user:1\tAda\0Bob\n", &[("user:1", "Ada\0Bob")]).await;
}

#[tokio::test]
async fn a_guessed_quote_does_not_swallow_rows() {
    let text = "id\ttitle\tyear\nr1\tHarbour\t1990\nr2\t\"Tide\t1991\nr3\tRemix 12\"\t1993\n";
    let command = "a.tsv --key-column id --value-column title";
    let err = refuses(command, text, 1, "a.tsv:3: key \"r2\": ").await;
    assert!(err.contains("--quotes no"), "{err}");
    let rows = [("r1", "Harbour"), ("r2", "\"Tide"), ("r3", "Remix 12\"")];
    let merged = [rows[0], ("r2", "Tide\t1991\nr3\tRemix 12")];
    for (choice, expected) in [("no", &rows[..]), ("yes", &merged[..])] {
        let err = loads(&format!("{command} --quotes {choice}"), text, expected).await;
        assert!(!err.contains("warning"), "{err}");
    }
}

#[tokio::test]
async fn a_guessed_reading_is_warned_of_where_another_one_differs() {
    let (path, table) = ("a\tC:\\temp\\new\n", "key\tvalue\na\tC:\\temp\\new\n");
    for (command, text, warning) in [
        ("a.tsv", path, "a.tsv:1: backslashes are read as escapes"),
        (
            "a.tsv",
            "a\t\\t\nb\t1\nc\t\\n\n",
            "a.tsv:1: this warning applies to 2 lines, up to line 3",
        ),
        ("a.csv", table, "a.csv:2: backslashes are loaded as data"),
        ("a.csv", "key\tvalue\na\t\"Heroes\"\n", "a.csv:2: the quotes around a cell are removed"),
        ("a.csv", "key,value\na,\"Tide\nb,12\"\n", "a.csv:2: a quote joins lines"),
        ("a.csv", "key,value\na,1\rb,2\n", "a.csv:2: a CR without LF ends this row"),
        ("a.csv", "key, value\na,   x\n", "a.csv:2: several spaces"),
        ("a.tsv", "a\t\"one\nb\ttwo\"\n", "a.tsv:1: the quotes are loaded as data"),
        ("a.tsv", "id\tname\n1\tAda\n", "a.tsv:1: this looks like a header"),
        ("a", "{\"key\":\"a\",\t\"value\":1}\n", "a:1: the line is JSON"),
        ("a.csv", "key,value,ttl\na,1,500\n", "also read: `ttl`"),
    ] {
        let (output, _) = load(command, text).await;
        assert!(output.exit == Exit::Ok && output.err.contains(warning), "{text}: {}", output.err);
    }
    for (name, text) in [("a.tsv", path), ("a.csv", table)] {
        for (option, value) in [("--literal", "C:\\temp\\new"), ("--escapes", "C:\temp\new")] {
            let err = loads(&format!("{name} {option}"), text, &[("a", value)]).await;
            assert!(!err.contains("warning"), "{err}");
        }
    }
    refuses("a.csv", "key,a;key\n1,2;3\n", 0, "choose one with --delimiter").await;
}

#[tokio::test]
async fn an_error_about_a_record_names_its_key() {
    let large = format!("Zoë\t{}\n", "v".repeat((1 << 20) + 1));
    for (name, text) in [
        ("a.tsv", "Zoë\tC:\\Users\n"),
        ("a.tsv", "Zoë\t1\t2\n"),
        ("a.tsv", large.as_str()),
        ("a.csv", "value,key\n\"1,5\",Zoë,3\n"),
        ("a.csv", "value,key\n\"1\"x,Zoë\n"),
        ("a.csv", "key,value\nZoë,\"1\n"),
        ("a.csv", "key,value,ttl\nZoë,1,soon\n"),
        ("a.jsonl", r#"{"key":"Zo\u00eb"}"#),
        ("a.jsonl", r#"{"key_b64":"Wm/Dqw==","value":tru}"#),
        ("a.jsonl", r#"{"vale":{"key":"inner"},"type":"key", "key" : "Zoë"}"#),
        ("a.json", r#"[{"key":"Zoë","value":"1","type":"register"}]"#),
        ("a.json", r#"{"kvs":[{"key":"Wm/Dqw==","value":"*"}]}"#),
    ] {
        refuses(name, text, 0, ": key \"Zoë\": ").await;
    }
    let err = refuses("a.jsonl", "{\"value\":1}\n{\"key\":\"next\"}", 0, "neither `key`").await;
    assert!(!err.contains("next"), "{err}");
}
