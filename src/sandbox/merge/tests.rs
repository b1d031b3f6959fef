//! The interface, and what a wrong or hostile module can do.

use bytes::Bytes;

use super::*;

const LONGEST: &str = include_str!("../../../examples/merge/longest.wat");

/// A module with one page of memory, whose `merge` has this body.
fn module(body: &str, more: &str) -> String {
    format!(
        r#"(module (memory (export "memory") 1) {more}
          (func (export "alloc") (param i32) (result i32) i32.const 9)
          (func $merge (export "merge") (param i32 i32 i32 i32) (result i64) {body}))"#
    )
}

fn inputs(values: &[&[u8]]) -> Vec<Input> {
    let input = |(value, number): (&&[u8], u64)| Input {
        value: Bytes::copy_from_slice(value),
        region: format!("r{number}"),
        time_ms: number << 40,
    };
    values.iter().zip(1..).map(input).collect()
}

fn call(source: &str) -> Call {
    Function::compile(source.as_bytes()).unwrap().call(b"key", &inputs(&[b"a", b"bc"]))
}

fn result(body: &str) -> Result<Output, MergeError> {
    call(&module(body, "")).result
}

fn value(bytes: &[u8]) -> Result<Output, MergeError> {
    Ok(Output::Value(Bytes::copy_from_slice(bytes)))
}

fn refusal(source: impl AsRef<[u8]>) -> String {
    let text = Function::compile(source.as_ref()).unwrap_err().to_string();
    assert!(text.len() < 500 && text.bytes().all(|it| (b' '..=b'~').contains(&it)), "{text:?}");
    text
}

/// The instructions that return a part of the memory.
fn part(address: &str, length: &str) -> String {
    format!(
        "(i64.or (i64.shl (i64.extend_i32_u {address}) (i64.const 32)) (i64.extend_i32_u {length}))"
    )
}

#[test]
fn a_function_gets_the_key_and_each_value_with_its_region_and_time() {
    let field = |offset: usize| format!("(i32.load offset={offset} (local.get 2))");
    assert_eq!(result(&part("(local.get 0)", "(local.get 1)")), value(b"key"));
    assert_eq!(result(&part(&field(0), &field(4))), value(b"a"));
    assert_eq!(result(&part(&field(24), &field(28))), value(b"bc"));
    assert_eq!(result(&part(&field(32), &field(36))), value(b"r2"));
    let time = part("(i32.add (local.get 2) (i32.const 40))", "(i32.const 8)");
    assert_eq!(result(&time), value(&(2_u64 << 40).to_le_bytes()));
    // The array is aligned, although `alloc` returns 9.
    let store = "(i32.store8 (i32.const 0) (local.get 2)) (i32.store8 (i32.const 1) (local.get 3))";
    assert_eq!(result(&format!("{store} i64.const 2")), value(&[16, 2]));
}

#[test]
fn a_function_can_decline_delete_or_return_an_empty_value() {
    assert_eq!(result("i64.const -1"), Err(MergeError::Declined));
    assert_eq!(result("i64.const -2"), Ok(Output::Delete));
    assert_eq!(result("i64.const 0"), value(b""));
}

#[test]
fn the_example_in_text_keeps_the_longest_value() {
    let function = Function::compile(format!("\u{feff}{LONGEST}").as_bytes()).unwrap();
    let large = vec![7; OUTPUT_BYTES_MAX];
    for (values, expected) in [
        (&[&b"a"[..], b"abc", b""][..], &b"abc"[..]),
        (&[b"ab", b"cd"], b"cd"),
        (&[&large, &large, b"x"], &large),
    ] {
        assert!(function.call(b"k", &inputs(values)).result == value(expected));
    }
}

#[test]
fn the_text_format_is_read_as_editors_save_it() {
    let windows = format!("\u{feff}{}", LONGEST.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for source in [windows.into_bytes(), utf16, LONGEST.replace('\n', "\r").into_bytes()] {
        let function = Function::compile(&source).unwrap();
        assert_eq!(function.call(b"k", &inputs(&[b"ab", b"c"])).result, value(b"ab"));
    }
}

#[test]
fn each_call_has_a_fresh_instance_and_uses_the_same_fuel() {
    let count = "(global.set 0 (i32.add (global.get 0) (i32.const 1)))
        (i32.store8 (i32.const 0) (i32.add (i32.load8_u (i32.const 0)) (global.get 0))) i64.const 1";
    let source = module(count, "(global (mut i32) (i32.const 0))");
    let function = Function::compile(source.as_bytes()).unwrap();
    let [first, second] = [0, 1].map(|_| function.call(b"k", &inputs(&[b"a", b"b"])));
    assert_eq!((&first.result, &first), (&value(&[1]), &second));
    assert!((1..100).contains(&first.fuel), "{first:?}");
}

#[test]
fn endless_loops_run_out_of_fuel() {
    let out_of_fuel = Call { result: Err(MergeError::OutOfFuel), fuel: FUEL_MAX };
    let tail_call = "(return_call $merge (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0))";
    let fill =
        "(loop (memory.fill (i32.const 0) (i32.const 0) (i32.const 65536)) br 0) unreachable";
    for body in ["(loop br 0) unreachable", tail_call, fill] {
        assert_eq!(call(&module(body, "")), out_of_fuel, "{body}");
    }
    let in_alloc = module("i64.const 0", "").replace("i32.const 9", "(loop br 0) unreachable");
    assert_eq!(call(&in_alloc), out_of_fuel);
}

#[test]
fn endless_recursion_traps() {
    let recurse = "(call $merge (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0))";
    for locals in [0, 15_000] {
        let body = format!("(local {}) {recurse}", "i64 ".repeat(locals));
        assert_eq!(result(&body), Err(MergeError::Trap("call stack exhausted")));
    }
}

#[test]
fn memory_and_tables_grow_only_to_their_limits() {
    let grow =
        |pages: u32| result(&format!("(drop (memory.grow (i32.const {pages}))) i64.const 0"));
    assert_eq!(grow(255), value(b""));
    assert_eq!(grow(256), Err(MergeError::OutOfMemory));
    assert_eq!(grow(60_000), Err(MergeError::OutOfMemory));
    let table = "(drop (table.grow (ref.null func) (i32.const 1000000))) i64.const 0";
    assert_eq!(call(&module(table, "(table 1 funcref)")).result, Err(MergeError::OutOfMemory));
}

#[test]
fn traps_end_only_the_call() {
    for body in [
        "unreachable",
        "(i64.div_u (i64.const 1) (i64.extend_i32_u (i32.sub (local.get 3) (i32.const 2))))",
        "(i64.load (i32.const -8))",
        "(call_indirect (result i64) (i32.const 0))",
    ] {
        let result = call(&module(body, "(table 1 funcref)")).result;
        assert!(matches!(result, Err(MergeError::Trap(_))), "{body}: {result:?}");
    }
}

#[test]
fn wild_pointers_and_huge_results_are_refused() {
    for returned in ["65537", "0x1000000000001", "0xffffffff00000001", "0xffffffff", "-3"] {
        assert_eq!(result(&format!("i64.const {returned}")), Err(MergeError::ResultOutOfBounds));
    }
    let large = format!("(drop (memory.grow (i32.const 99))) i64.const {}", OUTPUT_BYTES_MAX + 1);
    assert_eq!(result(&large), Err(MergeError::ResultTooLarge));
    for address in [0, -1, 65_530, i32::MIN] {
        let source = module("i64.const 0", "").replace("const 9", &format!("const {address}"));
        assert_eq!(call(&source).result, Err(MergeError::NoRoom), "{address}");
    }
}

#[test]
fn an_unusable_module_is_refused_with_its_cause() {
    let with = |more: &str| module("i64.const 0", more);
    let import = with("").replace("(module", r#"(module (import "env" "\1b[2Jnow" (func))"#);
    for (source, cause) in [
        (" ".repeat(MODULE_BYTES_MAX + 1), "the limit is 512 KiB"),
        (with(&" ".repeat(TEXT_BYTES_MAX)), "the limit for the text format is 64 KiB"),
        (include_str!("../../../examples/merge/cart.c").to_owned(), "compile source code first"),
        (import, "imports `env.?[2Jnow`"),
        ("(module)".to_owned(), "export its memory"),
        (with("").replace("\"alloc\"", "\"malloc\""), "`alloc(i32) -> i32`"),
        (with("").replace("i32 i32 i32 i32", "i32 i32"), "`merge(i32, i32, i32, i32) -> i64`"),
        (with("").replace("\"memory\") 1", "\"memory\") 257"), "16 MiB"),
        (with("(memory 1)"), "not a valid"),
        (with("(func (result i32 i32) unreachable)"), "multi-value"),
        (with("(table 100000000 funcref)"), "cannot start"),
        (with(r#"(data (i32.const 65536) "x")"#), "cannot start"),
        (with("(func $start (loop br 0)) (start $start)"), "units of fuel"),
        (with("(func $start unreachable) (start $start)"), "trapped"),
        (module("i32.const 0", ""), "type mismatch"),
        ("(module\n  (oops))".to_owned(), " at 2:4"),
        ("(".repeat(TEXT_BYTES_MAX), "not a valid"),
        (format!("(module (func call ${}))", "x".repeat(50_000)), "not a valid"),
    ] {
        let text = refusal(&source);
        assert!(text.contains(cause), "{text} lacks {cause}");
    }
    for binary in [&b""[..], b"\0asm", b"\0asm\x01\0\0\0\x01\xff\xff\xff\xff\x0f", b"\xff\xfe"] {
        refusal(binary);
    }
}

#[test]
fn deep_nesting_does_not_overflow_the_stack_of_the_compiler() {
    let depth = TEXT_BYTES_MAX / 13;
    let blocks = format!("{}{} i64.const 0", "(block ".repeat(depth), ")".repeat(depth));
    let operands = format!("{}(i64.const 0){}", "(i64.clz ".repeat(depth), ")".repeat(depth));
    let items = format!("(component {}{})", "(component ".repeat(depth), ")".repeat(depth));
    for source in [module(&blocks, ""), module(&operands, ""), items] {
        if let Ok(function) = Function::compile(source.as_bytes()) {
            assert!(function.call(b"k", &inputs(&[b"a", b"b"])).result.is_ok());
        }
    }
}
