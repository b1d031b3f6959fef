//! Every list, depth and size of a record has a limit.

use super::inputs::{loads, refuses};

#[tokio::test]
async fn a_record_beyond_a_limit_is_refused_with_its_line() {
    let cells = format!("key,value\nk{}\n", ",".repeat(16_384));
    let numbers = format!("\n{{\"_id\":1,\"v\":[{}1]}}", "1,".repeat(2_000_000));
    let deep = format!("\n{{\"_id\":1,\"v\":{}{}}}", "[".repeat(257), "]".repeat(257));
    let list = |name, item: &str| {
        format!("\n{{\"key\":\"k\",\"value\":1,\"{name}\":[{}]}}", [item; 257].join(","))
    };
    for (command, text, limit) in [
        ("a", cells.clone(), "16384 cells"),
        ("a --format cqlsh --key-field key", cells, "16384 cells"),
        ("a --format mongodb", numbers, "2000000 values"),
        ("a --format mongodb", deep, "256 nested levels"),
        ("a", format!("key,note\nk,{}", "\x01".repeat(17 << 20)), "100 MiB"),
        ("a", list("field", "\"\""), "256 items"),
        ("a", list("siblings", "{}"), "256 items"),
        ("a", format!("key,value,siblings\nk,1,\"[{}]\"", ["{}"; 257].join(",")), "256 items"),
        ("a", format!("\nkey,{}\nk,1\n", "n".repeat(64 << 10)), "64 KiB"),
        ("a", format!("a\t1\n{}\t1\n", "k".repeat(4097)), "4096 bytes"),
    ] {
        let err = refuses(command, text, 0, limit).await;
        assert!(err.contains("a:2: "), "{err}");
    }
    loads("a", format!("key,value\nk,1{}\n", ",".repeat(16_382)), &[("k", "1")]).await;
}
