//! `scripts/lib/rustc` changes the flags for assertions. The other tests rely on these checks.

#![cfg(not(is_release))]

use std::hint::black_box;

#[test]
#[should_panic(expected = "assertion failed")]
fn development_builds_check_assertions() {
    debug_assert!(black_box(false));
}

#[test]
#[should_panic(expected = "overflow")]
fn development_builds_check_for_overflow() {
    black_box(black_box(u8::MAX) + 1);
}
