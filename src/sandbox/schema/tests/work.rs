//! The budget suffices for ordinary values of any size, and ends hostile checks.

use super::*;

fn check_with(schema: &Value, value: &str, fuel: u64) -> Result<(), String> {
    let schema = compile(schema);
    on_large_stack(|| schema.check_here(&[value], fuel)).unwrap().map_err(|it| it.constraint)
}

fn list(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

/// They need no more than their own bytes add to the budget, whatever else the schema has.
#[test]
fn ordinary_values_pay_for_themselves() {
    let variant =
        |it| json!({"type": "object", "required": ["kind"], "properties": {"kind": {"const": it}}});
    let text = json!("Some words. ".repeat(1000));
    let names: Map<_, _> = (0..500).map(|it| (format!("name-{it}"), json!(1))).collect();
    let literals = list(300, |it| json!({"const": it, "type": "number"}));
    let or_last =
        |last: Value| list(301, |it| if it < 300 { json!({"enum": [it]}) } else { last.clone() });
    for (schema, value) in [
        (json!({"items": {"oneOf": or_last(json!({"type": "null"}))}}), list(1000, |_| json!(299))),
        (
            json!({"items": {"anyOf": or_last(json!({"type": "array"}))}}),
            list(1000, |_| json!(299)),
        ),
        (json!({"pattern": r"^((?!.*--).)*$"}), text.clone()),
        (json!({"type": "string", "enum": [text, "a"]}), text.clone()),
        (json!({"pattern": r"^[\p{L}. ]{1,20000}$"}), text.clone()),
        (json!({"pattern": r"^(?!\s)((?!<script).)*$"}), text),
        (json!({"items": {"type": ["number", "null"], "minimum": 0}}), list(1000, |_| json!(0))),
        (json!({"items": {"multipleOf": 0.01}}), list(1000, |_| json!(9.99))),
        (json!({"items": {"anyOf": literals}}), list(1000, |_| json!(299))),
        (json!({"items": {"oneOf": list(200, variant)}}), list(1000, |_| json!({"kind": 199}))),
        (json!({"items": {"format": "date"}}), list(1000, |_| json!("2026-01-31"))),
        (json!({"uniqueItems": true}), list(1000, |it| json!({"id": it}))),
        (
            json!({"patternProperties": {r"^\S{1,255}$": true}, "additionalProperties": false}),
            names.into(),
        ),
    ] {
        let unused = json!({"pattern": "a.{2000}b", "multipleOf": 1e-30, "allOf": vec![true; 500]});
        let schema = json!({ENFORCE_FORMATS: true, "prefixItems": [schema, unused]});
        let value = json!([value]).to_string();
        let fuel = FUEL_MAX / VALUE_BYTES_MAX as u64 * value.len() as u64;
        assert_eq!(check_with(&schema, &value, fuel), Ok(()), "{}", shortened(&schema.to_string()));
    }
}

#[test]
fn the_budget_grows_with_the_value() {
    let schema = compile(&json!({"allOf": vec![json!({"not": {"enum": ["a", "b"]}}); 600]}));
    assert!(violation(&schema, &format!("\"{}\"", "a".repeat(1 << 20))).is_none());
    assert_eq!(violation(&schema, &" ".repeat(VALUE_BYTES_MAX + 1)).unwrap().constraint, "size");
}

#[test]
fn hostile_checks_run_out_of_fuel() {
    let long = format!("\"{}!\"", "a".repeat(10_000));
    let many = json!(vec![0; 2000]).to_string();
    for (schema, value, constraint) in [
        (json!({"pattern": "^(a+)+$"}), &long, "pattern"),
        (json!({"pattern": "^(?=(a+)+$)"}), &long, "pattern"),
        (json!({"pattern": "[ab]*a[ab]{2000}c"}), &long, "work"),
        (json!({"pattern": "(?=.*(?=.*(?=.*b)))"}), &long, "pattern"),
        (
            json!({"patternProperties": {"(?=.{999}b|b.{999})": false}}),
            &format!("{{{long}: 1}}"),
            "work",
        ),
        (json!({"items": {"allOf": vec![true; 500]}}), &many, "work"),
        (json!({"items": {"not": {"oneOf": vec![false; 500]}}}), &many, "work"),
        (json!({"items": {"not": {"anyOf": vec![json!({"not": {}}); 500]}}}), &many, "work"),
        (json!({"items": {"multipleOf": 1e-300}}), &many, "work"),
    ] {
        assert_eq!(check_with(&schema, value, 1_000_000), Err(constraint.to_owned()), "{schema}");
    }

    // Each level doubles the errors.
    let branch = |limit| json!({"type": "array", "items": {"$ref": "#"}, "maxItems": limit});
    let doubling = compile(&json!({"anyOf": [branch(1), branch(2)]}));
    assert!(violation(&doubling, &nested(100, "")).is_none());
    assert!(violation(&doubling, &nested(100, "1")).is_some());
}

#[test]
fn the_ways_through_ids_multiply_only_with_dynamic_anchors() {
    let module = |anchor: &str| {
        let others = list(25, |it| json!({"$ref": format!("T{it}")}));
        let types = list(
            25,
            |it| json!({"$id": format!("T{it}"), anchor: format!("a{it}"), "type": "array", "items": others}),
        );
        json!({"$ref": "T0", "types": types})
    };
    assert_verdicts(&module("$anchor"), json!([[[], [[]]]]), json!([[[], [1]]]));
    assert_refused(&module("$dynamicAnchor"), "10000 targets");
}

#[test]
fn a_union_that_is_too_large_for_an_index_is_enforced() {
    let union = list(1000, |it| json!({"properties": {"a": {"const": it}}}));
    let schema = json!({"oneOf": union, "items": {"enum": list(25_000, Value::from)}});
    assert!(!link::link(&schema, None).unwrap().shape.indexes_unions);
    assert_verdicts(&schema, json!([{"a": 999}]), json!([{"a": 1000}]));
}

#[test]
fn long_arrays_have_the_same_duplicates_as_short_ones() {
    let schema = compile(&json!({"uniqueItems": true}));
    let filler: String = (10..30).map(|it| format!("{it},")).collect();
    for (pair, is_unique) in [
        ("1, 1.0", false),
        ("0, -0.0", false),
        (r#""a", "\u0061""#, false),
        (r#"{"a": 1, "b": [2]}, {"b": [2e0], "a": 1}"#, false),
        ("[[], []], [[[]]]", true),
        ("0, false", true),
        ("9007199254740992, 9007199254740993", true),
    ] {
        for value in [format!("[{pair}]"), format!("[{filler}{pair}]")] {
            assert_eq!(violation(&schema, &value).is_none(), is_unique, "{value}");
        }
    }
}
