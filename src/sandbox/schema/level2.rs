//! Recognizes the schemas that nodes of release 0.3 compile. Their limits never change.

mod pattern;

use jsonschema::{Draft, PatternOptions};
use serde_json::Value;

use crate::{
    ENFORCE_FORMATS,
    shape::{Graph, Limits, Targets},
};

pub(crate) const BYTES_MAX: usize = 256 << 10;
const DIALECT: &str = "https://json-schema.org/draft/2020-12/schema";
const LIMITS: Limits = Limits {
    depth: 32,
    chain: 32,
    pointer_bytes: 1024,
    subschemas: 10_000,
    expansion: 10_000,
    ..Limits::NONE
};
const PATTERNS_SIZE_MAX: u64 = 20_000;
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// The targets of the references in `schema`, which is the parsed `text`; `None` if 0.3 refuses it.
pub(crate) fn targets(text: &[u8], schema: &Value) -> Option<Targets> {
    if text.len() > BYTES_MAX {
        return None;
    }
    let graph = Graph::of(schema, &LIMITS, &|_| 0).ok()?;
    (has_known_keywords(&graph) && compiles(schema)).then_some(graph.referenced)
}

fn has_known_keywords(graph: &Graph<'_>) -> bool {
    let mut patterns = Vec::new();
    for (index, keywords) in graph.objects().enumerate() {
        for (keyword, value) in keywords {
            match (keyword.as_str(), value) {
                ("$schema", Value::String(it)) if it.trim_end_matches('#') != DIALECT => {
                    return false;
                }
                ("$id", _) if index > 0 => return false,
                ("$recursiveRef", _) | (ENFORCE_FORMATS, Value::Bool(true)) => return false,
                ("pattern", Value::String(it)) => patterns.push(it),
                ("patternProperties", Value::Object(it)) => patterns.extend(it.keys()),
                _ => {}
            }
        }
    }
    let sizes = patterns.into_iter().map(|it| pattern::size(it).max(1));
    sizes.fold(0, u64::saturating_add) <= PATTERNS_SIZE_MAX
}

fn compiles(schema: &Value) -> bool {
    let options = jsonschema::options().with_draft(Draft::Draft202012).offline();
    let patterns = PatternOptions::regex().size_limit(PATTERN_BYTES_MAX);
    options.should_validate_formats(false).with_pattern_options(patterns).build(schema).is_ok()
}
