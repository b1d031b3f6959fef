//! Drafts, references, formats, and the habits of generators.

use super::*;

const DRAFT_4: &str = "http://json-schema.org/draft-04/schema#";
const DRAFT_6: &str = "http://json-schema.org/draft-06/schema#";
const DRAFT_7: &str = "http://json-schema.org/draft-07/schema#";
const DRAFT_2019: &str = "https://json-schema.org/draft/2019-09/schema";

#[test]
fn each_draft_has_its_own_meaning() {
    let bounded =
        json!({"$schema": DRAFT_4, "type": "integer", "minimum": 1, "exclusiveMinimum": true});
    assert_verdicts(&bounded, json!([2]), json!([1, 2.0]));
    let conditional = |draft| json!({"$schema": draft, "if": {"const": 1}, "then": false});
    assert_verdicts(&conditional(DRAFT_7), json!([2]), json!([1]));
    assert_verdicts(&conditional(DRAFT_6), json!([1, 2]), json!([]));
    assert!(compile(&conditional(DRAFT_6)).warnings()[0].contains("nothing: `if`, `then`;"));
    let beside =
        |draft| json!({"$schema": draft, "$ref": "#/a", "a": {"minimum": 1}, "maximum": 1});
    assert_verdicts(&beside(DRAFT_7), json!([1, 2]), json!([0]));
    assert_verdicts(&beside(DRAFT_2019), json!([1]), json!([0, 2]));
    let contains = json!({"$schema": DRAFT_2019, "items": [true], "contains": {"const": 1}, "unevaluatedItems": false});
    assert_verdicts(&contains, json!([[1]]), json!([[2], [2, 1]]));
}

#[test]
fn references_lead_to_any_place() {
    let text = json!({"type": "string"});
    let named = |id| json!({"$id": id, "type": "string"});
    for schema in [
        json!({"$ref": "#/$defs/shop/name", "$defs": {"shop": {"name": text}}}),
        json!({"$ref": "#/components/My Name<é>", "components": {"My Name<é>": text}}),
        json!({"$ref": "My Name", "components": {"schemas": {"a": named("My Name")}}}),
        json!({"$ref": "A", "$defs": {"a": named("A"), "copy": named("A")}}),
        json!({"$ref": "A", "$defs": {"a": {"$id": "A", "$ref": "#/b"}}, "b": text}),
        json!({"$ref": "A", "$defs": {"a": {"$id": "A", "$ref": "#/b", "b": text}}, "b": true}),
        json!({"$schema": DRAFT_7, "$ref": "#a", "definitions": {"a": named("#a")}}),
        json!({"$id": "https://example.com/a/b", "$ref": "/a/c", "$defs": {"c": named("c")}}),
    ] {
        assert_verdicts(&schema, json!(["a"]), json!([1]));
    }
    assert_refused(&json!({"$ref": "A", "$defs": {"a": named("A"), "b": {"$id": "A"}}}), "several");
    for draft in [DRAFT_7, DRAFT_2019, "https://json-schema.org/draft/2020-12/schema"] {
        let invalid = json!([{"not": {"minimum": "1"}}]);
        assert_verdicts(&json!({"$ref": draft}), json!([{"not": text}]), invalid);
    }
}

#[test]
fn the_habits_of_generators_are_understood() {
    let tuple = json!({"items": [{"type": "string"}], "additionalItems": false});
    assert_verdicts(&tuple, json!([["a"]]), json!([[1], ["a", "b"]]));
    assert_verdicts(&json!({"prefixItems": [], "items": false}), json!([[]]), json!([[1]]));
    assert_verdicts(&json!({"items": {"anyOf": []}}), json!([[]]), json!([[1]]));
    let positive = json!({"$schema": DRAFT_2019, "minimum": 0, "exclusiveMinimum": true});
    assert_verdicts(&positive, json!([1]), json!([0]));
    let tree = json!({"$id": "T0", "type": "array", "items": {"$ref": "T0"}});
    assert_verdicts(&json!({"items": [tree, tree]}), json!([[[], [[]]]]), json!([[[], [1]]]));
    assert!(compile(&json!({"nullable": true})).warnings()[0].contains("`nullable`"));
}

#[test]
fn keywords_that_check_nothing_are_named_unless_they_only_describe() {
    let mut schema =
        json!({"title": "t", "x-own": 1, "properties": {"a": {"default": 1, "minimun": 1}}});
    assert!(compile(&schema).warnings()[0].contains("nothing: `minimun`;"));
    schema["x-ignore-unknown"] = true.into();
    assert!(compile(&schema).warnings().is_empty());
    let beside = json!({"$schema": DRAFT_7, "$ref": "#/definitions/a", "definitions": {"a": {}}, "maximum": 1});
    assert!(compile(&beside).warnings()[0].contains("nothing: `maximum`;"));
}

#[test]
fn formats_are_enforced_on_request_and_otherwise_named() {
    let formats = ["email", "uuid", "color"].map(|it| json!({"format": it}));
    let mut schema = json!({"$schema": DRAFT_7, "items": formats});
    assert_verdicts(&schema, json!([["a", "b", "c"]]), json!([]));
    assert!(compile(&schema).warnings()[0].contains("nothing: `color`, `email`, `uuid`;"));
    schema[ENFORCE_FORMATS] = false.into();
    assert!(compile(&schema).warnings().is_empty());

    let enforced = Schema::compile(&with_enforced_formats(schema.to_string().as_bytes())).unwrap();
    assert!(enforced.warnings()[0].contains("unknown formats, which check nothing: `color`;"));
    assert!(violation(&enforced, r#"["a@example.com", 1, "c"]"#).is_none());
    let it = violation(&enforced, r#"["a@example.com", "secret"]"#).unwrap();
    assert_eq!(
        [it.pointer, it.constraint, it.problem],
        ["/1", "format", "the value does not have the format \"uuid\""]
    );
    let host = json!({"$schema": DRAFT_4, ENFORCE_FORMATS: true, "format": "hostname"});
    assert_verdicts(&host, json!(["r1--cache.example"]), json!(["-a"]));
    assert_refused(&json!({ENFORCE_FORMATS: "yes"}), "true or false");
}

#[test]
fn white_space_counts_only_in_strings() {
    let small = r#"{ "enum": ["a \" b\\", " "] }"#;
    assert_eq!(stored_form(small.as_bytes()), small.as_bytes());
    let large = format!("\u{feff}{small}{}", "\n".repeat(SCHEMA_BYTES_MAX));
    assert_eq!(*stored_form(large.as_bytes()), *br#"{"enum":["a \" b\\"," "]}"#);
    assert!(Schema::compile(large.as_bytes()).is_ok());
    let invalid = format!("tr{}ue", " ".repeat(level2::BYTES_MAX));
    assert!(Schema::compile(&stored_form(invalid.as_bytes())).is_err());
}

#[test]
fn schemas_that_level_2_lacks_are_recognized() {
    let suits = |schema: &Value| {
        let text = schema.to_string();
        on_large_stack(|| level2::targets(text.as_bytes(), schema).is_some()).unwrap()
    };
    assert!(suits(
        &json!({"$id": "a:b", "items": {"$ref": "#"}, "pattern": "^a+$", "format": "uri"})
    ));
    for schema in [
        json!({"$schema": DRAFT_7}),
        json!({ENFORCE_FORMATS: true}),
        json!({"items": {"$id": "a"}}),
        json!({"items": [true]}),
        json!({"$ref": "#/a", "a": true}),
        json!({"pattern": "(?=a)"}),
        json!({"pattern": "^https://\\S{1,500}$"}),
        json!({"pattern": "^a{1,30000}$"}),
        json!({"title": "a".repeat(level2::BYTES_MAX)}),
        chain(40, |next| next),
    ] {
        compile(&schema);
        assert!(!suits(&schema), "{schema}");
    }
}

#[test]
fn no_newer_limit_refuses_a_schema_of_level_2() {
    let deep = (0..25).fold(json!({"prefixItems": vec![true; 5000]}), |it, _| json!({"items": it}));
    let levels = (0..25).map(|it| json!({"$ref": format!("#/$defs/a{}", "/items".repeat(it))}));
    for mut schema in [
        json!({"anyOf": levels.collect::<Value>(), "$defs": {"a": deep}}),
        json!({"pattern": format!("(?i){}", "[a]".repeat(4100))}),
    ] {
        schema["minimum"] = 1.into();
        assert!(link::link(&schema, None).is_err());
        assert_verdicts(&schema, json!([1]), json!([0]));
    }
}
