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
    refuses("a.tsv.gz", &packed[..packed.len() - 4], 0, "cut off").await;
    let packed = zstd::encode_all(&b"a\t1\nb\t2\n"[..], 1).unwrap();
    refuses("a.tsv.zst", &packed[..packed.len() - 2], 0, "cut off").await;
    refuses("a.json", r#"[{"key":"a","value":"1"},"#, 0, "expected `]` before the end").await;
    refuses("a.json", r#"[["a","1"]]"#, 0, "expected a JSON object").await;
    refuses("a.xlsx", b"PK\x03\x04\x14\0", 0, "save the sheet as CSV").await;
    refuses("a.csv", b"key,value\na,Zo\xeb\n", 0, "a.csv:2: the row is not UTF-8").await;
    refuses("a.jsonl", b"{\"key\":\"a\",\"value\":\"\xeb\"}", 0, "is not UTF-8").await;
}

#[tokio::test]
async fn a_table_with_tabs_is_recognized_by_its_header() {
    for text in [
        "key\tvalue\nuser:1\tAda\n",
        "Value\tKey\nAda\tuser:1\n",
        "\"key\"\t\"value\"\n\"user:1\"\t\"Ada\"\n",
    ] {
        loads("a.txt", text, &USERS[..1]).await;
    }
    refuses("a.tsv", "a\t1\rb\t2\r\n", 0, "are the line ends mixed?").await;

    let region = Region::start(1).await;
    region.put("default", "key", "value");
    let dump = line("dump --format tsv").at(&region).await.out;
    assert_eq!(line("load -").input(dump.clone()).at(&region).await.exit, Exit::Other);
    line("load - -n copy --escapes").input(dump).at(&region).await;
    assert_eq!(region.values("copy"), region.values("default"));
}

#[tokio::test]
async fn json_loads_whatever_its_name() {
    let lines =
        "{\"key\":\"user:1\",\"value\":\"Ada\"}\n{\"key_b64\":\"dXNlcjoy\",\"value\":\"Zoë\"}\n";
    for name in ["a.tsv", "a.csv", "a.json", "a.jsonl.gz"] {
        loads(name, lines, &USERS).await;
    }
    let odd = [(" ", ""), ("[{", "a\rb"), ("{\"a\"}", "b,c")];
    loads("a --escapes", "{\"a\"}\tb,c\n \t\n[{\ta\\rb\n", &odd).await;
    loads("a.csv", "", &[]).await;
}

#[tokio::test]
async fn a_table_is_found_below_its_title_with_any_delimiter() {
    for text in [
        "Users, March\n\nExported today;\n\nKey ;VALUE\nuser:1;Ada\nuser:2;Zoë\n",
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
    let text = "Users,,\nUser ID,Name,Zip\nuser:1,Ada,007\nuser:2,Zoë,\n";
    loads("a.csv --key-column user_id --value-column name", text, &USERS).await;
    let rows = [
        ("user:1", r#"{"User ID":"user:1","Name":"Ada","Zip":"007"}"#),
        ("user:2", r#"{"User ID":"user:2","Name":"Zoë","Zip":""}"#),
    ];
    let err = loads("a.csv --key-column user_id", text, &rows).await;
    assert!(err.contains("key: column `User ID`, value: the whole row as JSON"), "{err}");
}

#[tokio::test]
async fn an_ambiguous_or_malformed_table_is_refused_with_the_cause() {
    for (command, text, cause) in [
        ("a.csv", "id,name\n1,Ada\n", "begins with `id`, `name`; name the key with --key-column"),
        ("a.csv", "key,value,note\na,1,x\n", "--value-column value, or --whole-row"),
        ("a.csv --value-column x", "key,value\na,1\n", "there is no column `x`"),
        ("a.csv", "key,a,a\n1,2,3\n", "several columns are called `a`"),
        ("a.csv --no-header", "a;1,5\nb;2,5\n", "choose one with --delimiter"),
        ("a.csv", "key,a;key\n1,2;3\n", "choose one with --delimiter"),
        ("a.csv", "key,value\r\na,\"1\r\n\"\r\nb,1,5\r\n", "a.csv:4: the row has 3 cells"),
        ("a.csv", "key,value\na,1\nb,\"2\nc,3\n", "a.csv:3: a quote is not closed"),
        ("a.csv", "key,value\na,\"1\nb,\"2\"\n", "a.csv:2: text follows a closing quote"),
        ("a.csv", "key,value\na,1\nExported by Ada\n", "a.csv:3: the row has 1 cell"),
        ("a.csv", "key,value\n,1\n", "a.csv:2: the key, in column `key`, is empty"),
        ("a.csv", "key,value\na,1\rb,2\n", "a.csv:2: a CR without LF ends this row"),
        (
            "a.csv",
            "key,value,ttl\na,1,1800000000\n",
            "a.csv:2: `ttl`: 1800000000 looks like a Unix time",
        ),
        ("a.tsv --skip-lines 2", "a\t1\n", "ends within the lines"),
        ("a.jsonl --key-column id", "{\"id\":1}\n", "are for CSV"),
    ] {
        refuses(command, text, 0, cause).await;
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
}

#[tokio::test]
async fn an_error_is_one_line_without_the_escape_sequences_of_the_file() {
    let text = r#"{"key":"a","value":"b","\u001b[31mred\nsecond line":1}"#;
    let err =
        refuses("a.jsonl", text, 0, "a.jsonl:1: unknown field `\\x1b[31mred\\nsecond line`").await;
    assert!(!err.contains('\x1b'), "{err}");
    let err = loads("a.csv --value-column \x1b[2J", "key,\x1b[2J\na,1\n", &[("a", "1")]).await;
    assert!(!err.contains('\x1b'), "{err}");
}

#[tokio::test]
async fn rows_above_a_cell_called_key_are_not_dropped_silently() {
    let shop = "sku,category,name\n1,lock,Padlock\n3,key,Door key\n4,chain,Chain\n";
    refuses("a.csv", shop, 0, "begins with `sku`, `category`, `name`").await;
    refuses("a.csv --key-column key", shop, 0, "if line 3 is the header, add --skip-lines 2").await;
    loads("a.csv --value-column name", "Users\nkey,name\nuser:1,Ada\n", &USERS[..1]).await;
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
    loads("a.tsv --header", joined("id\tname\n", &tsv), &USERS).await;
    for header in ["key,value\r\n", "\"key\",\"value\"\r\n"] {
        loads("a.csv", joined(header, &csv), &USERS).await;
    }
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
async fn ordinary_cells_raise_no_doubt() {
    for (row, key, value) in [
        ("a,\"Main St 1\nOslo, Norway\"\n", "a", "Main St 1\nOslo, Norway"),
        ("a,\"1\n2,3\"\r\n", "a", "1\n2,3"),
        ("a,\"C:\\temp\\new, old\"\n", "a", "C:\\temp\\new, old"),
        ("a,\\\\server\\share\n", "a", "\\\\server\\share"),
        ("a,1\na,1\n", "a", "1"),
        ("key,secret\n", "key", "secret"),
    ] {
        loads("a.csv", format!("key,value\n{row}"), &[(key, value)]).await;
    }
    loads("a.csv", "key,value\ntotal,1\nused,2\n", &[("total", "1"), ("used", "2")]).await;
    loads("a.csv", "key,value,expires\na,1,9000000000\n", &[("a", "1")]).await;
}
