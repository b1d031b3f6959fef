//! Compiles the shim with the headers and flags of librocksdb-sys, so that both agree on the layout of
//! classes. Both leave RTTI and exceptions enabled.

use std::env;

fn main() {
    let files = ["shim.cc", "pacing.cc"];
    for file in files {
        println!("cargo::rerun-if-changed={file}");
    }
    println!("cargo::rerun-if-env-changed=ROCKSDB_CXX_STD");
    let sources = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys sets it");
    let standard = env::var("ROCKSDB_CXX_STD").unwrap_or_else(|_| "c++20".to_owned());
    let mut build = cc::Build::new();
    // cc cannot identify the compiler behind the shell command in .cargo/config.toml, and would warn.
    if env::var("CXX").is_ok_and(|it| it.contains("TOMBOLO_CXX"))
        && let Some(script) = env::var_os("TOMBOLO_CXX")
    {
        build.compiler(script);
    }
    build
        .cpp(true)
        .std(standard.trim_start_matches("-std="))
        .define("NDEBUG", "1")
        .flag(format!("-isystem{sources}/rocksdb/include"))
        .files(files)
        .compile("tombolo_shim");
}
