use std::net::TcpListener;

use serde_json::{Map, json};

use super::*;

fn compile(schema: &Value) -> Schema {
    Schema::compile(schema.to_string().as_bytes()).unwrap()
}

fn refusal(schema: &Value) -> String {
    match Schema::compile(schema.to_string().as_bytes()) {
        Err(Error::Refused(error)) => error.to_string(),
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("the schema was accepted"),
    }
}

#[track_caller]
fn assert_refused(schema: &Value, cause: &str) {
    let text = refusal(schema);
    assert!(text.contains(cause), "{text}");
}

/// Also checks that a brief check never contradicts the full one.
fn violation(schema: &Schema, value: &str) -> Option<Violation> {
    match (schema.check(&[value]), schema.brief_verdict([value])) {
        (Ok(()), None | Some(true)) => None,
        (Err(Error::Refused(violation)), None | Some(false)) => Some(violation),
        verdicts => panic!("{verdicts:?}"),
    }
}

/// Definitions `0` to `count`, each of which refers to the next; the last one is `true`.
fn chain(count: usize, link: impl Fn(Value) -> Value) -> Value {
    let next = |index: usize| json!({"$ref": format!("#/$defs/{index}")});
    let mut definitions: Map<_, _> =
        (0..count).map(|it| (it.to_string(), link(next(it + 1)))).collect();
    definitions.insert(count.to_string(), true.into());
    json!({"$ref": "#/$defs/0", "$defs": definitions})
}

fn nested(depth: usize, innermost: &str) -> String {
    format!("{}{innermost}{}", "[".repeat(depth), "]".repeat(depth))
}

#[test]
fn a_violation_names_the_field_and_the_constraint_but_not_the_value() {
    let schema = compile(&json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$id": "https://example.com/order",
        "required": ["id"],
        "properties": {"id": {"pattern": "^[a-z]+-\\d{1,8}$"}, "a/b": {"items": {"$ref": "#item"}}},
        "unevaluatedProperties": false,
        "$defs": {"item": {"$anchor": "item", "type": "integer", "minimum": 1}},
    }));
    assert_eq!(schema.brief_verdict([r#"{"id": "a-1", "a/b": [1, 2.0]}"#]), Some(true));
    assert_eq!(schema.brief_verdict(["{}"]), Some(false));
    for (value, pointer, constraint, named) in [
        (r#"{"id": "secret"}"#, "/id", "pattern", "does not match"),
        (r#"{"id": "a-1", "a/b": [1, "secret"]}"#, "/a~1b/1", "type", "integer"),
        (r#"{"id": "a-1", "a/b": [0]}"#, "/a~1b/0", "minimum", "1"),
        (r#"{"id": "a-1", "other": "secret"}"#, "", "unevaluatedProperties", "other"),
        ("{}", "", "required", "id"),
        ("secret", "", "json", "not JSON"),
        ("", "", "json", "not JSON"),
        ("1e400", "", "json", "out of range"),
    ] {
        let it = violation(&schema, value).unwrap();
        assert_eq!((&*it.pointer, &*it.constraint), (pointer, constraint), "{value}");
        assert!(it.problem.contains(named) && !it.problem.contains("secret"), "{it}");
    }
    let checked = schema.check(&[r#"{"id": "a-1"}"#, "{}"]);
    assert!(matches!(checked, Err(Error::Refused(Violation { index: 1, .. }))));
}

#[test]
fn a_violation_is_short_in_every_script() {
    let schema = compile(&json!({"additionalProperties": {"additionalProperties": false}}));
    let name = "🌊".repeat(1000);
    let it = violation(&schema, &json!({&name: {&name: 1}}).to_string()).unwrap();
    assert!(it.pointer.len().max(it.problem.len()) < TEXT_BYTES_MAX + 8, "{it:?}");
}

#[test]
fn the_meter_changes_no_verdict_and_no_message() {
    let schemas = [
        json!({"enum": [1, "a", [1], {"a": 1}, null]}),
        json!({"const": {"a": 1}}),
        json!({"uniqueItems": true, "contains": {"type": "string"}, "maxItems": 2}),
        json!({"prefixItems": [true], "items": false}),
        json!({"prefixItems": [true], "unevaluatedItems": false}),
        json!({"propertyNames": {"maxLength": 1}, "minProperties": 1}),
        json!({"patternProperties": {"^a": {"multipleOf": 0.5}}, "additionalProperties": false}),
        json!({"oneOf": [{"type": "number"}, {"minimum": 1}], "not": {"const": 0}}),
        json!({"if": {"required": ["a"]}, "then": false, "dependentRequired": {"bb": ["c"]}}),
    ];
    let values = json!([0, 1, 1.5, "a", null, [], [1], ["a", "a"], [1, "a", 2], {}, {"a": 1}, {"a": 0.3}, {"bb": 1}]);
    for schema in &schemas {
        let (metered, plain) = (compile(schema), jsonschema::validator_for(schema).unwrap());
        for value in values.as_array().unwrap() {
            let expected =
                plain.validate(value).err().map(|it| Violation::of_field(0, &it).problem);
            let found = violation(&metered, &value.to_string()).map(|it| it.problem);
            assert_eq!(found, expected, "{schema} {value}");
        }
    }
}

#[test]
fn a_schema_causes_no_request() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("http://{}/schema.json", listener.local_addr().unwrap());
    let file = format!("file://{}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
    for target in [&*url, &file, "other.json"] {
        assert_refused(&json!({"items": {"$ref": target}}), "can only refer to itself");
        assert_refused(&json!({"$id": url, "$dynamicRef": target}), "can only refer to itself");
        assert_refused(&json!({"$schema": target}), "`$schema` must be");
    }
    assert_refused(&json!({"items": {"$id": url, "$ref": "#"}}), "only the root");
    assert_refused(&json!({"$ref": "#/other", "other": {"$ref": url}}), "leads to no subschema");
    let schema = compile(&json!({"$id": url, "items": {"$ref": "#"}, "format": "uri"}));
    assert!(violation(&schema, &json!([url]).to_string()).is_none());
    assert_eq!(listener.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
}

#[test]
fn invalid_and_oversized_schemas_are_refused() {
    assert_refused(
        &json!({"properties": {"a": {"type": "text"}}}),
        "at /properties/a/type: expected object",
    );
    assert_refused(&json!(1), "type");
    assert_refused(&json!({"title": "a".repeat(SCHEMA_BYTES_MAX)}), "the limit is 256 KiB");
    assert_refused(&(0..32).fold(json!(true), |it, _| json!({"items": it})), "32 levels");
    assert_refused(&json!({"prefixItems": vec![true; 10_000]}), "10000 subschemas");
    assert_refused(&json!({"properties": {"a".repeat(2000): true}}), "1024 bytes");
    assert_refused(&json!({"pattern": "(?=a)b"}), "look around");
    assert_refused(&json!({"pattern": "((a{100}){100}){100}"}), "20000 characters");
    for text in ["", "{", &nested(100_000, "")] {
        assert!(matches!(Schema::compile(text.as_bytes()), Err(Error::Refused(_))));
    }
}

#[test]
fn cycles_and_exponential_expansions_are_refused() {
    assert_refused(&json!({"$ref": "#"}), "cycle");
    assert_refused(&json!({"$dynamicAnchor": "a", "not": {"$dynamicRef": "#a"}}), "cycle");
    let (to_a, to_b) = (json!({"$ref": "#/%24defs/a"}), json!({"$ref": "#/$defs/b"}));
    assert_refused(&json!({"$defs": {"a": {"anyOf": [to_b]}, "b": to_a}}), "cycle");
    assert_refused(&chain(2000, |next| next), "32 levels");
    assert_refused(&chain(14, |next| json!({"allOf": [next, next, next]})), "apply to one value");
    let closed = |it, _| json!({"additionalProperties": it, "unevaluatedProperties": false});
    assert_refused(&(0..30).fold(json!(true), closed), "10000 subschemas");
}

#[test]
fn deep_values_and_long_chains_overflow_no_stack() {
    let items = json!({"type": "array", "items": {"$ref": "#"}});
    let schema = compile(&(0..29).fold(items, |it, _| json!({"allOf": [it], "maxItems": 1})));
    assert_eq!(schema.brief_verdict([nested(127, "")]), None);
    assert!(violation(&schema, &nested(127, "")).is_none());
    assert_eq!(violation(&schema, &nested(127, "1")).unwrap().constraint, "type");
    assert!(violation(&schema, &nested(100_000, "")).unwrap().problem.contains("127 levels"));

    let schema = compile(&chain(4000, |next| json!({"items": next})));
    assert!(violation(&schema, &nested(127, "")).is_none());
}

#[test]
fn the_work_of_a_check_is_bounded() {
    let long = format!("\"{}!\"", "a".repeat(100_000));
    let backtracking = compile(&json!({"pattern": "^(a+)+$"}));
    assert_eq!(violation(&backtracking, &long).unwrap().constraint, "pattern");
    let large = compile(&json!({"pattern": "[ab]*a[ab]{2000}c"}));
    assert_eq!(violation(&large, &long).unwrap().constraint, "work");

    // Each level doubles the errors.
    let branch = |limit| json!({"type": "array", "items": {"$ref": "#"}, "maxItems": limit});
    let doubling = compile(&json!({"anyOf": [branch(1), branch(2)]}));
    assert!(violation(&doubling, &nested(100, "")).is_none());
    assert!(violation(&doubling, &nested(100, "1")).is_some());

    let wide = compile(&json!({"items": {"allOf": vec![true; 9000]}}));
    let many = json!(vec![0; 20_000]).to_string();
    assert_eq!(violation(&wide, &many).unwrap().constraint, "work");
    let numbers = compile(&json!({"items": {"type": "integer"}}));
    assert!(numbers.brief_verdict([&many]).is_none() && violation(&numbers, &many).is_none());
    assert_eq!(violation(&numbers, &" ".repeat(VALUE_BYTES_MAX + 1)).unwrap().constraint, "size");
}

#[test]
fn patterns_count_with_their_repetitions() {
    for (text, size) in [
        ("abc", 3),
        ("[a-z\\]{]{2,8}x", 9),
        ("(ab){3}", 9),
        ("(a{10}){10}", 110),
        ("a{10}{10}", 100),
        ("\\p{L}{2}\\{9}", 43),
        ("(a{99999999999999999999}){9}", u64::MAX),
    ] {
        assert_eq!(pattern::size(text), size, "{text}");
    }
}
