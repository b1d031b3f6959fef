//! The example in C, and the commands that try a function and show its results.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tokio::process::Command;
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    Invocation, Outcome, tombolo, wait_until,
    world::{World, held_by_all},
};

use super::{FUNCTION, HOLD, apply, merged, merging, put_siblings, wait_for};

/// Compiles the example with clang, and the linker that comes with Rust.
async fn build_cart(dir: &Path) -> PathBuf {
    let libraries =
        Command::new("rustc").args(["--print", "target-libdir"]).output().await.unwrap();
    let libraries = PathBuf::from(String::from_utf8(libraries.stdout).unwrap().trim());
    let linker = libraries.with_file_name("bin").join("gcc-ld/wasm-ld");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/merge/cart.c");
    let (object, module) = (dir.join("cart.o"), dir.join("cart.wasm"));
    let mut compile = Command::new("clang");
    compile.args(["--target=wasm32", "-O2", "-nostdlib", "-Wall", "-Werror", "-c", source, "-o"]);
    assert!(compile.arg(&object).status().await.expect("clang is installed").success());
    let mut link = Command::new(linker);
    link.arg("--no-entry").arg(&object).arg("-o").arg(&module);
    assert!(link.status().await.unwrap().success());
    module
}

fn try_on(module: &Path, values: &[&str]) -> Invocation {
    tombolo("ctl merge try -o raw").arg(module).args(values)
}

mod real_time {
    use super::*;

    #[tokio::test]
    async fn a_function_is_tried_on_given_values_without_a_server() {
        let dir = tempfile::tempdir().unwrap();
        let cart = build_cart(dir.path()).await;
        let carts = [r#"{"pear":1, "a\"b":9,"apple":10}"#, "{}", r#" { "apple" : 2, "plum":0 } "#];
        let Outcome { code, out, err, .. } = try_on(&cart, &carts).await;
        assert_eq!(
            (code, out.trim()),
            (Some(0), r#"{"a\"b":9,"apple":10,"pear":1,"plum":0}"#),
            "{err}"
        );
        assert!(
            err.starts_with("1 tried, 0 failed; at most ") && !err.contains("warning"),
            "{err}"
        );
        for wrong in
            ["", "[]", r#"{"a":-1}"#, r#"{"a":1.5}"#, r#"{"a":01}"#, r#"{"a":1,}"#, r#"{"a\"#]
        {
            try_on(&cart, &["{}", wrong]).await.fails(4, "");
        }
        // The fuel suffices for two full carts in the worst order.
        let articles = (0..500).rev().map(|it| format!(r#""article-{it:04}":{it}"#));
        let full = format!("{{{}}}", articles.collect::<Vec<_>>().join(","));
        try_on(&cart, &[&full, &full]).await.succeeds();

        let join = dir.path().join("join.wat");
        std::fs::write(&join, FUNCTION).unwrap();
        let Outcome { code, out, err, .. } = try_on(&join, &["a", "b"]).await;
        assert_eq!((code, out.as_str()), (Some(0), "ab\n"));
        assert!(err.contains("depends on the order") && err.contains("not idempotent"), "{err}");
        try_on(&join, &["a", "b", "--for-key", "trap"]).await.fails(4, "");
        try_on(&join, &["a"]).await.fails(2, "");
        std::fs::write(&join, "(module)").unwrap();
        try_on(&join, &["a", "b"]).await.fails(2, "join.wat: the module must export");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_example_is_tried_on_stored_conflicts_and_then_merges_them() {
        let (world, dir) =
            (World::start_with(&[("us", 1)], |_| {}).await, tempfile::tempdir().unwrap());
        let cart = build_cart(dir.path()).await;
        let address = &world.cluster.addresses("us")[0];
        let in_carts = |args: &[&str]| tombolo("").args(args).words("-n carts").at(address);
        let try_stored = async || {
            let Outcome { code, out, err, .. } =
                in_carts(&["ctl", "merge", "try", cart.to_str().unwrap(), "-o", "json"]).await;
            assert_eq!(code, Some(4), "{err}");
            let tried: Value = serde_json::from_str(&out).unwrap();
            let row = |it: &Value| json!([it["source"], it["key"], it["merged"]["value"]["data"]]);
            tried["conflicts"].as_array().unwrap().iter().map(row).collect::<Vec<_>>()
        };
        let both = r#"{"apple":2,"pear":1}"#;
        world.create("carts", pb::Rule::Siblings, held_by_all()).await;
        put_siblings(&world, "us", "carts", "ada", &[r#"{"apple":2}"#, r#"{"pear":1,"apple":1}"#])
            .await;
        put_siblings(&world, "us", "carts", "bob", &["{}", "no cart"]).await;
        assert_eq!(
            try_stored().await,
            [json!(["open", "ada", both]), json!(["open", "bob", null])]
        );

        let policy = merging(held_by_all(), std::fs::read(&cart).unwrap());
        apply(&world, "carts", policy.clone(), None).await;
        merged(&world, "us", "carts", "ada").await;
        assert_eq!(in_carts(&["get", "ada"]).await.out, both);
        let table = in_carts(&["get", "ada", "-o", "table"]).await.out;
        assert!(table.lines().count() == 4 && table.contains("(merged)"), "{table}");
        let got: Value =
            serde_json::from_str(&in_carts(&["get", "ada", "bob", "-o", "json"]).await.out)
                .unwrap();
        assert_eq!(got["results"][0]["merged"]["value"]["data"], both);
        assert_eq!(got["results"][1]["mergeError"]["reason"], "MERGE_ERROR_REASON_DECLINED");

        apply(&world, "carts", policy, HOLD).await;
        wait_for(&world, "us", "carts", "ada", &[both]).await;
        wait_until("the list has the error", async || {
            let open = in_carts(&["ctl", "conflict", "list", "--open", "-o", "table"]).await.out;
            open.contains("cannot merge these values")
        })
        .await;
        assert_eq!(
            try_stored().await,
            [json!(["open", "bob", null]), json!(["recorded", "ada", both])]
        );
        world.stop().await;
    }
}
