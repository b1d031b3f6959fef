//! The OpenAPI document, generated from the routes and the protocol files.

use axum::http::Method;
use prost_reflect::{FieldDescriptor, Kind};
use serde_json::{Value, json};
use tombolo_json::{Direction, Schemas, comment};

use crate::{
    reply::{EVENTS, JSON, LINES, MERGE_PATCH, RAW},
    routes::{self, Route, Segment, Shape},
};

const DESCRIPTION: &str = "The HTTP/JSON API of a Tombolo node. Each operation is an RPC of the gRPC \
    API, and descriptions name fields as the protocol files do (`page_token` is `pageToken`). Keys and \
    values are text; if they are not UTF-8, they are in a field whose name ends in `Base64`. \
    docs/develop/http.md is the manual.";

const PATCH_DESCRIPTION: &str = "Changes fields of a document with a JSON merge patch (RFC 7396): \
    objects are merged, `null` removes a member, and any other value replaces the field. Needs the \
    rule `json`. It is a `Mutate` with the one operation `mergePatch`.";

/// The OpenAPI 3.1 document of the API, as indented JSON.
pub fn document() -> String {
    let (mut schemas, mut paths) = (Schemas::default(), json!({}));
    for route in routes::all() {
        let method = route.method.as_str().to_ascii_lowercase();
        paths[route.template()][method] = operation(route, &mut schemas);
    }
    let mut schemas = schemas.into_named();
    schemas.insert("Error".to_owned(), error_schema());
    let tags = tombolo_json::descriptors().services().map(|service| {
        json!({ "name": service.name(), "description": comment(&service.parent_file(), service.path()) })
    });
    let error = json!({ JSON: { "schema": { "$ref": "#/components/schemas/Error" } } });
    let mut document = json!({
        "openapi": "3.1.0",
        "info": { "title": "Tombolo", "version": "1", "description": DESCRIPTION },
        // Relative to this document, so that it keeps the prefix of a proxy.
        "servers": [{ "url": "../" }],
        "tags": tags.collect::<Vec<_>>(),
        "security": [{}, { "token": [] }, { "certificate": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "parameters": shared_parameters(),
            "headers": {
                "ETag": text("The `context` of the reply, in quotes."),
                "Tombolo-Session": text("The `sessionToken` of the reply."),
            },
            "responses": {
                "Refused": { "description": "The request was refused.", "content": error },
                "Failed": {
                    "description": "The node could not finish the request. `details.outcome` is \
                                    `unknown` if a write may have been applied.",
                    "headers": { "Retry-After": text("Seconds until a retry can help.") },
                    "content": error,
                },
            },
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer" },
                "certificate": { "type": "mutualTLS" },
            },
        },
    });
    // Whether `serde_json` keeps the order of insertion depends on the other crates of a build.
    document.sort_all_objects();
    format!("{document:#}\n")
}

fn operation(route: &Route, schemas: &mut Schemas) -> Value {
    let (rpc, input) = (&route.rpc, route.rpc.input());
    let (mut parameters, mut in_path) = (Vec::new(), Vec::new());
    for segment in &route.segments {
        if let Segment::Parameter { name, field } = segment {
            parameters.push(path_parameter(name, input.get_field_by_json_name(field), schemas));
            in_path.push(*field);
        }
    }
    let mut operation = json!({
        "operationId": route.operation_id(),
        "tags": [rpc.parent_service().name()],
        "responses": {
            "200": success(route, schemas),
            "4XX": { "$ref": "#/components/responses/Refused" },
            "5XX": { "$ref": "#/components/responses/Failed" },
        },
    });
    let description = comment(&rpc.parent_file(), rpc.path());
    if !description.is_empty() {
        operation["description"] = description.into();
    }
    if route.has_json_body() {
        let schema = schemas.object(&input, Direction::Request, &in_path);
        // Required, so that generated clients always send the content type.
        operation["requestBody"] =
            json!({ "required": true, "content": { JSON: { "schema": schema } } });
    } else {
        for field in input.fields().filter(|field| !in_path.contains(&field.json_name())) {
            parameters.extend(query_parameters("", &field, schemas));
        }
    }
    if route.method == Method::PUT {
        operation["requestBody"] =
            json!({ "description": "The value.", "content": { RAW: binary() } });
    }
    if route.shape == Shape::Get {
        let mut raw = operation["responses"]["200"].clone();
        raw["description"] = "Only the value: with `raw`, and `Tombolo-Raw-Status: 203`.".into();
        raw["content"] = json!({ RAW: binary() });
        operation["responses"]["203"] = raw;
    }
    if route.shape == Shape::Patch {
        let patch = tombolo_json::descriptors().get_message_by_name("tombolo.v1.Operation");
        for field in
            ["expire_time", "ttl"].iter().filter_map(|it| patch.as_ref()?.get_field_by_name(it))
        {
            parameters.extend(query_parameters("", &field, schemas));
        }
        operation["description"] = PATCH_DESCRIPTION.into();
        operation["requestBody"] =
            json!({ "required": true, "content": { MERGE_PATCH: { "schema": {} } } });
    }
    let shared = [
        ("raw", route.shape == Shape::Get),
        ("since", input.get_field_by_name("since_time").is_some()),
        ("timeout", true),
        ("If-Match", route.request.context.is_some()),
        ("If-None-Match", route.takes_conditions),
        ("Tombolo-Session", route.request.session_token.is_some()),
        ("Idempotency-Key", route.request.request_id.is_some()),
        ("Last-Event-ID", route.shape == Shape::Watch),
        ("sse", matches!(route.shape, Shape::Watch | Shape::Stream)),
        ("markEnd", route.shape == Shape::Stream),
        ("Tombolo-Raw-Status", route.shape == Shape::Get),
    ];
    parameters.extend(
        shared.iter().filter(|(_, applies)| *applies).map(|(name, _)| shared_parameter(name)),
    );
    operation["parameters"] = parameters.into();
    operation
}

fn path_parameter(name: &str, field: Option<FieldDescriptor>, schemas: &mut Schemas) -> Value {
    let is_text = |field: &FieldDescriptor| matches!(field.kind(), Kind::String | Kind::Bytes);
    let mut parameter = match field.filter(|field| !is_text(field)) {
        Some(field) => json!({ "schema": schemas.properties(&field, Direction::Request)[0].1 }),
        None => json!({ "schema": { "type": "string", "minLength": 1 } }),
    };
    match name {
        "key" => {
            parameter["description"] =
                "The percent-encoded key, or `=` and its URL-safe base64.".into();
            parameter["example"] = "hello".into();
        }
        "namespace" => parameter["example"] = "default".into(),
        _ => {}
    }
    parameter["name"] = name.into();
    parameter["in"] = "path".into();
    parameter["required"] = true.into();
    parameter
}

/// The parameters for a field of a request without a body. `prefix` is the path of its message.
fn query_parameters(prefix: &str, field: &FieldDescriptor, schemas: &mut Schemas) -> Vec<Value> {
    let parameter = |(name, mut schema): (String, Value)| {
        let description = schema.as_object_mut().and_then(|schema| schema.remove("description"));
        let mut parameter =
            json!({ "name": format!("{prefix}{name}"), "in": "query", "schema": schema });
        if let Some(description) = description {
            parameter["description"] = description;
        }
        parameter
    };
    match (field.name(), field.kind()) {
        ("consistency", _) => vec![shared_parameter("consistency")],
        // Headers and the body of a `PUT` or `PATCH` are for these.
        ("context" | "session_token" | "request_id" | "value" | "operations", _) => Vec::new(),
        (_, Kind::Message(nested)) if nested.fields().len() == 0 => {
            let description = comment(&field.parent_file(), field.path());
            let schema = json!({ "type": "boolean", "description": description });
            vec![parameter((field.json_name().to_owned(), schema))]
        }
        (_, Kind::Message(nested)) if nested.package_name() != "google.protobuf" => {
            let prefix = format!("{prefix}{}.", field.json_name());
            nested.fields().flat_map(|field| query_parameters(&prefix, &field, schemas)).collect()
        }
        _ => schemas.properties(field, Direction::Request).into_iter().map(parameter).collect(),
    }
}

fn success(route: &Route, schemas: &mut Schemas) -> Value {
    let message = schemas.reference(&route.rpc.output(), Direction::Reply);
    let one = json!({ "schema": message });
    // OpenAPI 3.1 cannot describe the items of a stream; 3.2 has this field without the prefix.
    let error = json!({
        "type": "object",
        "properties": { "error": { "$ref": "#/components/schemas/Error" } },
        "required": ["error"],
    });
    let string = json!({ "type": "string" });
    let stream = json!({ "schema": string, "x-itemSchema": { "anyOf": [message, error] } });
    let (description, content) = match route.shape {
        Shape::Usual | Shape::Put | Shape::Patch => ("The reply.", json!({ JSON: one })),
        Shape::Get => (
            "The key; with `raw`, only its value, or the merged one. An absent key is 404.",
            json!({ JSON: one, RAW: binary() }),
        ),
        Shape::Scan => (
            "One page, of 100 keys by default; or all pages, one in each line.",
            json!({ JSON: one, LINES: stream }),
        ),
        Shape::Watch | Shape::Stream => (
            "One message in each line, or in each event.",
            json!({ LINES: stream, EVENTS: { "schema": string } }),
        ),
    };
    let mut response = json!({ "description": description, "content": content });
    for (name, field) in
        [("ETag", &route.reply.context), ("Tombolo-Session", &route.reply.session_token)]
    {
        if field.is_some() {
            response["headers"][name] = json!({ "$ref": format!("#/components/headers/{name}") });
        }
    }
    response
}

fn binary() -> Value {
    json!({ "schema": { "type": "string", "format": "binary" } })
}

fn shared_parameter(name: &str) -> Value {
    json!({ "$ref": format!("#/components/parameters/{name}") })
}

fn shared_parameters() -> Value {
    let (string, base64) =
        (json!({ "type": "string" }), json!({ "type": "string", "format": "byte" }));
    let duration = "[1-9][0-9]{0,3}(ms|s|m|h)";
    let matching = |pattern: &str| json!({ "type": "string", "pattern": format!("^({pattern})$") });
    let levels = matching(&format!("linearizable|causal|local|global|stale:{duration}"));
    let parameters = [
        ("raw", "query", json!({ "type": "boolean" }), "Returns only the value."),
        ("sse", "query", json!({ "type": "boolean" }), "Returns server-sent events."),
        (
            "markEnd",
            "query",
            json!({ "type": "boolean" }),
            "Ends a complete stream with one more message, which has only `end: true`.",
        ),
        (
            "Tombolo-Raw-Status",
            "header",
            // openapi-python-client has one decoder for each status, and sends the defaults of parameters.
            json!({ "type": "string", "pattern": "^20[03]$", "default": "203" }),
            "The status of a reply to `raw`, for clients that choose their decoder by the status. \
             A request without this header gets 200.",
        ),
        (
            "since",
            "query",
            matching(duration),
            "Instead of `sinceTime`: this long ago, as in `2h`.",
        ),
        ("timeout", "query", matching(duration), "The deadline, as in `5s`; at most `24h`."),
        ("consistency", "query", levels, "How fresh the read must be; `linearizable` by default."),
        (
            "If-Match",
            "header",
            string.clone(),
            "The `ETag` of a read, several, or `*`. A put, delete or mutation fails with 412 unless the \
             key matches.",
        ),
        (
            "If-None-Match",
            "header",
            string.clone(),
            "`*`, or `ETag`s. The write fails with 412 if the key exists, or has one of these.",
        ),
        ("Tombolo-Session", "header", base64.clone(), "The session token of the last reply."),
        ("Idempotency-Key", "header", string, "A unique text. A repeated write takes effect once."),
        ("Last-Event-ID", "header", base64, "Instead of `resumeToken` and `snapshot`."),
    ];
    Value::from_iter(parameters.map(|(name, place, schema, description)| {
        (name, json!({ "name": name, "in": place, "schema": schema, "description": description }))
    }))
}

fn error_schema() -> Value {
    let string = |description: &str| json!({ "type": "string", "description": description });
    json!({
        "type": "object",
        "properties": {
            "code": string("The name of a gRPC code."),
            "reason": string("The cause, for programs; see docs/reference/errors.md."),
            "message": string("The cause, for people."),
            "details": { "type": "object", "additionalProperties": { "type": "string" } },
        },
        "required": ["code", "reason", "message", "details"],
    })
}

/// A header with text.
fn text(description: &str) -> Value {
    json!({ "description": description, "schema": { "type": "string" } })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_copy_in_the_manual_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json");
        let document = super::document();
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, &document).unwrap();
        }
        let is_current = std::fs::read_to_string(path).is_ok_and(|copy| copy == document);
        assert!(is_current, "{path} is stale; run: UPDATE=1 cargo test -p tombolo-http");
    }
}
