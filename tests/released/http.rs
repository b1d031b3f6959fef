//! The HTTP port: the operations and schemas of the OpenAPI document, which another test keeps equal
//! to the code, and the paths outside it.

use std::path::Path;

use serde_json::Value;

use crate::released::listing::{Listing, NEEDS};
use crate::released::source;

pub(crate) fn list(root: &Path) -> Listing {
    let mut listing = Listing::default();
    add_other_paths(&mut listing, root);
    let file = root.join("docs/reference/openapi.json");
    if !file.exists() {
        return listing;
    }
    let document: Value = serde_json::from_str(&source::read(&file)).expect("JSON");
    for (path, operations) in members(&document["paths"]) {
        for (method, operation) in members(operations) {
            let subject = format!("{} {path}", method.to_uppercase());
            describe(&document, operation).into_iter().for_each(|it| listing.add(&subject, it));
        }
    }
    for (name, schema) in members(&document["components"]["schemas"]) {
        shape("", schema).into_iter().for_each(|fact| listing.add(name, fact.trim_start()));
    }
    for (name, _) in members(&document["components"]["securitySchemes"]) {
        listing.add("security schemes", name);
    }
    listing
}

/// Adds the paths of probes, metrics and files: those in calls of `route`, and in constants.
fn add_other_paths(listing: &mut Listing, root: &Path) {
    for (folder, mark) in [("src", ".route("), ("src/http", ": &str =")] {
        let files = source::files(&root.join(folder), "rs");
        // The tools have ports of their own.
        for file in files.into_iter().filter(|file| !file.starts_with(root.join("src/tools"))) {
            let text = source::read(&file);
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            for rest in code.split(mark).skip(1) {
                let literal =
                    rest.trim_start().strip_prefix("\"/").and_then(|it| it.split_once('"'));
                if let Some((path, _)) = literal {
                    listing.add("other paths", format!("/{path}"));
                }
            }
        }
    }
}

fn describe(document: &Value, operation: &Value) -> Vec<String> {
    let mut facts = vec![format!("operation {}", text(&operation["operationId"]))];
    facts.extend(items(&operation["tags"]).map(|tag| format!("tag {}", text(tag))));
    for parameter in items(&operation["parameters"]).map(|it| resolve(document, it)) {
        let name = format!("{} {}", text(&parameter["in"]), text(&parameter["name"]));
        facts.extend(shape(&name, &parameter["schema"]));
        facts.extend((parameter["required"] == true).then(|| format!("{NEEDS}{name}")));
    }
    let body = resolve(document, &operation["requestBody"]);
    facts.extend(contents("body", body));
    facts.extend((body["required"] == true).then(|| format!("{NEEDS}body")));
    for (status, response) in members(&operation["responses"]) {
        let response = resolve(document, response);
        facts.extend(contents(status, response));
        facts.extend(members(&response["headers"]).map(|(name, _)| format!("{status} {name}")));
    }
    facts
}

/// The media types of a request or a response, with their schemas.
fn contents(name: &str, message: &Value) -> Vec<String> {
    let content = |(kind, media): (&String, &Value)| {
        shape(&format!("{name} {kind}"), media.get("x-itemSchema").unwrap_or(&media["schema"]))
    };
    members(&message["content"]).flat_map(content).collect()
}

/// The types, values and fields that a schema has at `path`. Generated clients have the names of schemas.
fn shape(path: &str, schema: &Value) -> Vec<String> {
    let mut facts: Vec<String> = items(&schema["anyOf"]).flat_map(|it| shape(path, it)).collect();
    facts.extend(items(&schema["enum"]).map(|value| format!("{path} {value}")));
    if let Some(item) = schema.get("items") {
        facts.extend(shape(&format!("{path}[]"), item));
    }
    if schema["additionalProperties"].is_object() {
        facts.extend(shape(&format!("{path}.*"), &schema["additionalProperties"]));
    }
    for (name, field) in members(&schema["properties"]) {
        facts.extend(shape(&format!("{path}.{name}"), field));
    }
    // Only requests refuse unknown fields. In a reply, a required field is a promise.
    let required = if schema["additionalProperties"] == false { NEEDS } else { "always " };
    facts.extend(items(&schema["required"]).map(|it| format!("{required}{path}.{}", text(it))));
    let named = schema["$ref"].as_str().and_then(|it| it.rsplit('/').next());
    match (named.or(schema["type"].as_str()), schema["format"].as_str()) {
        (Some("array"), _) => {}
        (Some(kind), Some(format)) => facts.push(format!("{path} {kind} as {format}")),
        (Some(kind), None) => facts.push(format!("{path} {kind}")),
        (None, _) if facts.is_empty() => facts.push(format!("{path} any")),
        (None, _) => {}
    }
    facts
}

fn resolve<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    let Some(reference) = value["$ref"].as_str() else { return value };
    document.pointer(reference.trim_start_matches('#')).expect("a component")
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}
