mod dialects;
mod patterns;
mod work;

use std::net::TcpListener;

use serde_json::{Map, Value, json};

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

/// `valid` and `invalid` are arrays of values.
#[track_caller]
fn assert_verdicts(schema: &Value, valid: Value, invalid: Value) {
    let compiled = compile(schema);
    for (values, is_valid) in [(valid, true), (invalid, false)] {
        for value in values.as_array().unwrap() {
            let found = violation(&compiled, &value.to_string());
            assert_eq!(found.is_none(), is_valid, "{schema} {value} {found:?}");
            assert!(found.is_none_or(|it| it.constraint != "work"), "{schema} {value}");
        }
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
fn a_violation_of_a_union_names_the_field_in_the_branch_that_was_meant() {
    let optional = |it| json!({"anyOf": [{"type": "null"}, it]});
    let age = optional(json!({"minimum": 0}));
    let pet = |kind| json!({"properties": {"kind": {"const": kind}, "age": age}});
    let pets = optional(json!({"oneOf": [pet("cat"), pet("dog")]}));
    let schema = compile(&json!({"items": pets}));
    let it = violation(&schema, r#"[{"kind": "dog", "age": -1}]"#).unwrap();
    assert_eq!((&*it.pointer, &*it.constraint), ("/0", "anyOf"));
    assert!(it.problem.ends_with("at /0/age: the value is less than the minimum of 0"), "{it}");
    let it = violation(&schema, r#"[{"kind": "secret"}]"#).unwrap();
    assert!(it.problem.ends_with("'oneOf' keyword") && !it.problem.contains("secret"), "{it}");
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
        json!({"pattern": "b", "propertyNames": {"pattern": "b"}}),
        json!({"propertyNames": {"not": {"const": "a"}}}),
        json!({"patternProperties": {"b": false}, "additionalProperties": {"type": "integer"}}),
        json!({"patternProperties": {"b": true}, "unevaluatedProperties": false}),
        json!({"oneOf": (1..10).map(|it| json!({"const": it})).collect::<Value>()}),
        json!({"oneOf": vec![json!({"const": 1}); 10]}),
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
                plain.validate(value).err().map(|it| format!("{:?}", Violation::of_field(0, &it)));
            let found = violation(&metered, &value.to_string()).map(|it| format!("{it:?}"));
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
        assert_refused(
            &json!({"$id": format!("{url}5"), "$dynamicRef": target}),
            "can only refer to itself",
        );
        assert_refused(&json!({"$schema": target}), "`$schema` must be");
    }
    compile(&json!({"items": {"$id": url, "items": {"$ref": url}}}));
    assert_refused(&json!({"$ref": "#/other", "other": {"$ref": url}}), "at /other: the reference");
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
    assert_refused(&json!({"title": "a".repeat(SCHEMA_BYTES_MAX)}), "the limit is 2 MiB");
    assert_refused(&json!({"prefixItems": vec![true; 100_000]}), "100000 subschemas");
    assert_refused(&json!({"properties": {"a".repeat(3000): true}}), "2048 bytes");
    assert_refused(&json!({"$ref": "#/a/0", "a": [{"minimum": "1"}]}), "at /a/0/minimum: ");
    assert_refused(&json!({"$ref": "#/title", "title": "a"}), "leads to no subschema");
    assert_refused(&json!({"allOf": []}), "at /allOf: expected a list");
    assert_refused(&json!({"properties": []}), "at /properties: expected an object");
    for text in ["", "{", &nested(100_000, "")] {
        assert!(matches!(Schema::compile(text.as_bytes()), Err(Error::Refused(_))));
    }
}

#[test]
fn cycles_and_exponential_expansions_are_refused() {
    assert_refused(&json!({"$ref": "#"}), "cycle");
    assert_refused(&json!({"$dynamicAnchor": "a", "not": {"$dynamicRef": "#a"}}), "cycle");
    let (to_a, to_b) = (json!({"$ref": "#/%24defs/a"}), json!({"$ref": "#/$defs/b"}));
    assert_refused(
        &json!({"items": to_a, "$defs": {"a": {"anyOf": [to_b]}, "b": to_a}}),
        "at /$defs/a: references form a cycle",
    );
    assert_refused(&chain(2000, |next| next), "100 levels");
    assert_refused(&chain(14, |next| json!({"allOf": [next, next, next]})), "apply to one value");
    assert_refused(&chain(10_001, |next| json!({"items": next})), "10000 targets");
    assert_refused(
        &json!({"allOf": vec![json!({"items": {"$ref": "#"}}); 6000]}),
        "too many branches",
    );
    let copies: Vec<_> =
        (0..20).map(|it| json!({"$ref": format!("#/a{}", "/items".repeat(it))})).collect();
    let large = (0..20).fold(json!({"const": "a".repeat(500_000)}), |it, _| json!({"items": it}));
    assert_refused(&json!({"anyOf": copies, "a": large}), "with its references resolved");
    let closed = |it, _| json!({"additionalProperties": it, "unevaluatedProperties": false});
    compile(&(0..30).fold(json!(true), closed));
}

#[test]
fn deep_values_and_long_chains_overflow_no_stack() {
    let items = json!({"type": "array", "items": {"$ref": "#"}});
    let schema = compile(&(0..98).fold(items, |it, _| json!({"if": true, "then": it})));
    assert_eq!(schema.brief_verdict([nested(127, "")]), None);
    assert!(violation(&schema, &nested(127, "")).is_none());
    assert_eq!(violation(&schema, &nested(127, "1")).unwrap().constraint, "type");
    assert!(violation(&schema, &nested(100_000, "")).unwrap().problem.contains("127 levels"));

    let schema = compile(&chain(4000, |next| json!({"items": next})));
    assert!(violation(&schema, &nested(127, "")).is_none());
}
