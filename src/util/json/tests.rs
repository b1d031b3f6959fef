use prost::Message as _;
use prost_reflect::{DynamicMessage, Kind, ReflectMessage as _};

use crate::{Json, Style, assign_text, descriptors, form::is_content, merge};

fn empty(name: &str) -> DynamicMessage {
    DynamicMessage::new(descriptors().get_message_by_name(&format!("tombolo.v1.{name}")).unwrap())
}

fn written(message: &DynamicMessage) -> String {
    serde_json::to_string(&Json::new(&message.descriptor(), &message.encode_to_vec())).unwrap()
}

/// The written form of what was read, which must be read as the same message.
fn rewritten(name: &str, json: &str) -> String {
    let (mut first, mut second) = (empty(name), empty(name));
    merge(&mut first, json.as_bytes()).unwrap();
    merge(&mut second, written(&first).as_bytes()).unwrap();
    assert_eq!(written(&first), written(&second));
    assert_eq!(first.encoded_len(), second.encoded_len());
    written(&first)
}

fn problem(name: &str, json: &str) -> String {
    merge(&mut empty(name), json.as_bytes()).unwrap_err().problem
}

#[test]
fn keys_and_values_are_text_unless_they_are_not_utf8() {
    for (input, output) in [
        (r#"{"data":"é\u0000"}"#, r#"{"data":"é\u0000"}"#),
        (r#"{"data":""}"#, r#"{"data":""}"#),
        (r#"{"dataBase64":"aGk"}"#, r#"{"data":"hi"}"#),
        (r#"{"dataBase64":"_w"}"#, r#"{"dataBase64":"/w=="}"#),
        (r#"{"set":{"elements":["a"]}}"#, r#"{"set":{"elements":["a"]}}"#),
        (
            r#"{"set":{"elements":["a"],"elementsBase64":["/w=="]}}"#,
            r#"{"set":{"elementsBase64":["YQ==","/w=="]}}"#,
        ),
        (r#"{"counter":-7,"saturated":true}"#, r#"{"counter":"-7","saturated":true}"#),
        (r#"{"flag":false}"#, r#"{"flag":false}"#),
    ] {
        assert_eq!(rewritten("Value", input), output);
    }
}

#[test]
fn a_version_has_the_form_of_the_command_line() {
    let version = r#"{"dot":{"region":1,"incarnation":1,"seq":"1"},"value":{"data":"hello"},"originRegion":"us","writeTime":"2023-11-14T22:13:21.000Z","hybridTime":"111411200065536000"}"#;
    assert_eq!(rewritten("Version", version), version);
    assert_eq!(rewritten("KeyResult", "{}"), r#"{"key":"","versions":[],"context":""}"#);
    let prefix = r#"{"key":"a/","versions":[],"context":"","isPrefix":true}"#;
    assert_eq!(rewritten("KeyResult", prefix), prefix);
}

#[test]
fn times_durations_enums_masks_and_maps() {
    let json = rewritten(
        "UpdateNamespaceRequest",
        r#"{"namespace": {"rule": "siblings", "create_time": "2026-03-01T13:00:00.000000001+01:00",
            "hold": "1m 250ms", "etag": null, "policy": {"labels": {"b": "", "a": "1"}}},
            "updateMask": "hold, policy.onIsolation"}"#,
    );
    for part in [
        r#""rule":"RULE_SIBLINGS""#,
        r#""createTime":"2026-03-01T12:00:00.000000001Z""#,
        r#""hold":"60.250s""#,
        r#""labels":{"a":"1","b":""}"#,
        r#""updateMask":"hold,policy.onIsolation""#,
    ] {
        assert!(json.contains(part), "{part} is not in {json}");
    }
    assert!(rewritten("Namespace", r#"{"rule":99}"#).contains(r#""rule":99"#));
    let progress = rewritten("RepairProgress", r#"{"share":"NaN","secondsLeft":"Infinity"}"#);
    assert!(progress.starts_with(r#"{"share":"NaN","secondsLeft":"Infinity""#), "{progress}");
}

#[test]
fn errors_name_the_field_and_not_its_value() {
    for (json, start) in [
        ("[]", "expected a JSON object"),
        ("{} {}", "the body is not JSON"),
        (r#"{"writes":[{"key":"#, "the body is not JSON"),
        (r#"{"writes":{}}"#, "`writes`: expected a list"),
        (r#"{"writes":[null]}"#, "`writes[0]`: expected an object"),
        (r#"{"writes":[{},{"kee":"secret"}]}"#, "`writes[1].kee`: there is no such field"),
        (r#"{"writes":[{"put":"secret"}]}"#, "`writes[0].put`: expected an object"),
        (r#"{"writes":[{"put":{},"delete":{}}]}"#, "`writes[0].delete`: it cannot be combined"),
        (r#"{"writes":[{"key":"secret","keyBase64":"YQ"}]}"#, "`writes[0].keyBase64`: the request"),
        (r#"{"writes":[{"ttl":"secret"}]}"#, "`writes[0].ttl`: expected a duration"),
        (r#"{"writes":[{"ttl":{"seconds":1}}]}"#, "`writes[0].ttl`: expected a duration"),
        (r#"{"sessionToken":"secret!"}"#, "`sessionToken`: expected base64"),
        (r#"{"ackRegions":-1}"#, "`ackRegions`: expected an integer"),
        (r#"{"ackRegions":1.5}"#, "`ackRegions`: expected an integer"),
        (r#"{"requestId":{"client":1e17}}"#, "`requestId.client`: expected an integer"),
        (r#"{"namespace":true}"#, "`namespace`: expected a string"),
    ] {
        let problem = problem("CommitRequest", json);
        assert!(problem.starts_with(start) && !problem.contains("secret"), "{json}: {problem}");
    }
}

#[test]
fn depth_and_number_of_parts_are_limited() {
    let deep = r#"{"map":{"fields":[{"value":"#.repeat(10_000);
    assert!(problem("Value", &deep).starts_with("objects are nested more than 32 deep"));
    let commit = |last: &str| {
        let writes = r#"{"key":"k","delete":{}},"#.repeat(crate::PARTS_MAX / 2 - 1);
        merge(&mut empty("CommitRequest"), format!(r#"{{"writes":[{writes}{last}]}}"#).as_bytes())
    };
    commit("{},{}").unwrap();
    assert!(commit("{},{},{}").unwrap_err().has_too_many_parts);
    assert!(!commit("{},7").unwrap_err().has_too_many_parts);
    let long = format!(r#"{{"{}":1}}"#, "é".repeat(10_000));
    assert!(problem("Absent", &long).len() < 300);
}

#[test]
fn text_from_a_url_is_assigned() {
    let mut get = empty("GetRequest");
    for (path, text) in [
        ("key", &b"\xff"[..]),
        ("keysOnly", b""),
        ("valueOf.seq", b"7"),
        ("fieldPath", b"a"),
        ("fieldPath", b"b"),
        ("sessionToken", b"    "),
        ("consistency.local", b""),
    ] {
        assign_text(&mut get, path, text).unwrap();
    }
    let json = written(&get);
    for part in [
        r#""keyBase64":"/w==","consistency":{"local":{}},"keysOnly":true"#,
        r#""sessionToken":"++++","fieldPath":["a","b"]"#,
        r#""seq":"7""#,
    ] {
        assert!(json.contains(part), "{part} is not in {json}");
    }
    for path in ["key", "key.x", "consistency.causal", "valueOf", "nothing", ""] {
        assert!(assign_text(&mut get, path, b"").is_err(), "{path}");
    }
}

/// A new field with keys or values needs a name that `is_content` knows.
#[test]
fn all_other_bytes_are_opaque() {
    let opaque = [
        "token",
        "tokens",
        "context",
        "context_current",
        "details",
        "frontier",
        "branches",
        "tree",
        "encoded",
        "records",
        "ledger",
        "secret",
        "marks",
        "turn",
        "changes",
        "hash",
        "FrontiersEntry.value",
    ];
    for message in descriptors().all_messages() {
        for field in message.fields().filter(|field| field.kind() == Kind::Bytes) {
            let is_opaque = opaque.iter().any(|end| field.full_name().ends_with(end));
            assert_ne!(is_content(&field), is_opaque, "{}", field.full_name());
        }
    }
}

#[test]
fn the_paths_of_field_masks_are_limited() {
    const UPDATE: &str = "UpdateNamespaceRequest";
    let mask = |paths: usize| format!(r#""updateMask":"{}""#, vec!["a"; paths].join(","));
    merge(&mut empty(UPDATE), format!("{{{}}}", mask(256)).as_bytes()).unwrap();
    assert!(problem(UPDATE, &format!("{{{}}}", mask(257))).contains("at most 256 paths"));
    assert!(assign_text(&mut empty(UPDATE), "updateMask", "a,".repeat(257).as_bytes()).is_err());
    let repeated = format!("{{{}}}", vec![mask(256); 1100].join(","));
    assert!(problem(UPDATE, &repeated).contains("more than 32768 list entries"));
}

fn styled(name: &str, json: &str, style: Style, fields: &str) -> serde_json::Result<String> {
    let mut message = empty(name);
    merge(&mut message, json.as_bytes()).unwrap();
    let descriptor = &message.descriptor();
    serde_json::to_string(&Json {
        descriptor,
        message: &message.encode_to_vec(),
        style,
        fields: Some(fields),
    })
}

#[test]
fn selected_fields_are_written_in_the_given_order() {
    let json = r#"{"name":"a","id":7,"etag":"e"}"#;
    let written = |fields| styled("Namespace", json, Style::Api, fields);
    assert_eq!(written("etag hold name").unwrap(), r#"{"etag":"e","name":"a"}"#);
    assert_eq!(written("size").unwrap_err().to_string(), "Namespace has no field size");
}

#[test]
fn the_coarse_style_shortens_values_at_every_depth() {
    let json = r#"{"rule":99,"createTime":"2026-03-01T12:00:00.750Z","policy":{"maxTtl":"1.5s"}}"#;
    let written = |style| styled("Namespace", json, style, "rule createTime policy");
    let (api, coarse) = (written(Style::Api).unwrap(), written(Style::Coarse).unwrap());
    assert!(api.starts_with(r#"{"rule":99,"createTime":"2026-03-01T12:00:00.750Z","#), "{api}");
    assert!(api.ends_with(r#""maxTtl":"1.500s"}}"#), "{api}");
    let start = r#"{"rule":"RULE_UNSPECIFIED","createTime":"2026-03-01T12:00:00Z","#;
    assert!(coarse.starts_with(start) && coarse.ends_with(r#""maxTtl":"1.5s"}}"#), "{coarse}");
    let link = styled("Link", r#"{"lagSeconds":"NaN"}"#, Style::Coarse, "lagSeconds");
    assert_eq!(link.unwrap(), r#"{"lagSeconds":null}"#);
}
