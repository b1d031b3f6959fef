//! On Linux, makes RocksDB use the checksum function of `src/storage/checksum.rs`, and gives release builds jemalloc.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(has_jemalloc, is_release)");
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    if is_release {
        println!("cargo::rustc-cfg=is_release");
    }
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo::rustc-link-arg-bins=-Wl,--wrap=_ZN7rocksdb6crc32c6ExtendEjPKcm");
        if cfg!(feature = "jemalloc") && is_release {
            println!("cargo::rustc-cfg=has_jemalloc");
        }
    }
}
