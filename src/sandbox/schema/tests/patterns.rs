use super::*;

#[test]
fn patterns_match_strings_and_names() {
    for (pattern, valid, invalid) in [
        (r"^https://\S{1,500}$", "https://example.org/é", "https://a b"),
        (r"^\p{Lu}[\p{L} -]{1,50}$", "Île de Ré", "île"),
        (r"^.{2,65535}$", "ab", "é"),
        (r"^(?=.*\d)(?=.*[A-Z])(?!.*\s).{4,}$", "abC1", "ab C1"),
        (r"^((?!--).)*$", "a-b", "a--b"),
        (r"(?!^)a", "ba", "ab"),
        (r"a(?=b(?!c))", "abcab", "abc"),
        (r"(?<=^é+x)a(?<!ba)", "ééxa", "xéa"),
        (r"^(?:(?=a)){2}(?=b)*\w\b", "a b", "ab"),
        (r"^[(?=]\(?=$", "?=", "a="),
        (r"^[\w-.]+[+-\d]$", "a-b.c-", "a,"),
        (r"^{[^]}\é\<\Z", "{\n}é<", "{}é<"),
        (r"^\uD83C\uDF0A+$|[]", "🌊🌊", "a"),
    ] {
        assert_verdicts(&json!({"pattern": pattern}), json!([valid, 1]), json!([invalid]));
        let map =
            json!({"patternProperties": {pattern: {"const": 1}}, "additionalProperties": false});
        assert_verdicts(&map, json!([{valid: 1}, 1]), json!([{valid: 2}, {invalid: 1}]));
    }
}

#[test]
fn stored_patterns_keep_their_meaning() {
    assert_verdicts(&json!({"pattern": r"\<a"}), json!(["b a"]), json!(["ba"]));
    let of_zod = json!({"$schema": "http://json-schema.org/draft-07/schema#", "pattern": r"\<a"});
    assert_verdicts(&of_zod, json!(["<a"]), json!(["b a"]));
}

#[test]
fn unusable_patterns_are_refused_with_their_cause() {
    for (pattern, cause) in [
        ("(a", "at /pattern: the pattern `(a` is invalid: unclosed group"),
        (r"(a)\1", "back-reference"),
        ("a\\", "is invalid"),
        ("((a{1000}){1000}){1000}", "too large"),
        (&r"\pL".repeat(5000), "too large"),
        (&r"\cA".repeat(25_000), "too large"),
        (&format!("{}{}", "(?=".repeat(300), ")".repeat(300)), "nested"),
    ] {
        assert_refused(&json!({"pattern": pattern}), cause);
    }
    let closed =
        |it: &str| json!({"patternProperties": {it: true}, "unevaluatedProperties": false});
    assert_refused(&closed("(?!a)"), "cannot look around");
    assert_verdicts(&closed(r"^[\w-.]{1,500}$"), json!([{"a.b": 1}]), json!([{"a b": 1}]));
}

#[test]
fn looking_around_from_every_position_of_a_long_text_is_exact() {
    let filler = "é".repeat(20_000);
    for (pattern, valid, invalid) in [
        (r"(?=.*ab$)x", "xab", "xba"),
        (r"(?!.*ab?)x", "abx", "xab"),
        (r"(?<=ab.*)x", "abx", "baxab"),
        (r"(?=.*a(?<!ba))x", "xbaa", "axba"),
    ] {
        let [valid, invalid] = [valid, invalid].map(|it| json!([format!("{filler}{it}")]));
        assert_verdicts(&json!({"pattern": pattern}), valid, invalid);
    }
}

#[test]
fn the_deepest_look_around_fits_on_the_stack_of_a_caller() {
    let pattern = format!("{}a{}", "(?=".repeat(240), ")".repeat(240));
    let schema = compile(&json!({"pattern": pattern}));
    assert_eq!(schema.brief_verdict([r#""a""#]), Some(true));
}
