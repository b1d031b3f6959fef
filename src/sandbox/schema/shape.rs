//! The graph of a schema's subschemas: its limits, and what checking against it costs.
//!
//! A subschema is applied *in place* if it checks the same value as its parent, like those of `allOf`
//! and `$ref`. Such edges must have no cycle, and their expansion is limited. Every other edge moves
//! into the value, which the meter sees.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::{
    at,
    metered::{BUILT_BYTE, Costs},
    pattern, shortened,
};

const DIALECT: &str = "https://json-schema.org/draft/2020-12/schema";
/// Subschemas that are written within each other, or applied in place by each other.
const DEPTH_MAX: u32 = 32;
const POINTER_BYTES_MAX: usize = 1024;
const SUBSCHEMAS_MAX: u64 = 10_000;
/// The subschemas that one subschema applies in place.
const EXPANSION_MAX: u64 = 10_000;
const PATTERNS_SIZE_MAX: u64 = 20_000;
/// `unevaluatedProperties` and `unevaluatedItems` compile and run the subschemas beside them again.
const UNEVALUATED_FACTOR: u64 = 3;

/// How a keyword contains subschemas.
#[derive(Clone, Copy)]
enum Form {
    One,
    List,
    Named,
}

/// The form of a keyword with subschemas, and whether it applies them in place.
fn applicator(keyword: &str) -> Option<(Form, bool)> {
    Some(match keyword {
        "not" | "if" | "then" | "else" => (Form::One, true),
        "allOf" | "anyOf" | "oneOf" => (Form::List, true),
        "dependentSchemas" | "dependencies" => (Form::Named, true),
        "items"
        | "additionalItems"
        | "unevaluatedItems"
        | "contains"
        | "propertyNames"
        | "additionalProperties"
        | "unevaluatedProperties"
        | "contentSchema" => (Form::One, false),
        "prefixItems" => (Form::List, false),
        "properties" | "patternProperties" | "$defs" | "definitions" => (Form::Named, false),
        _ => return None,
    })
}

#[derive(Default)]
struct Subschema<'a> {
    pointer: String,
    in_place: Vec<usize>,
    references: Vec<&'a str>,
    has_unevaluated: bool,
    /// The work of its own keywords that does not touch the value.
    work: u64,
    /// Its work with that of the subschemas in place, and their longest chain.
    expansion: Option<(u64, u32)>,
    is_being_expanded: bool,
}

#[derive(Default)]
struct Graph<'a> {
    subschemas: Vec<Subschema<'a>>,
    /// By pointer and by anchor.
    targets: BTreeMap<String, usize>,
    compiled: u64,
    patterns_size: u64,
    /// The most patterns in one `patternProperties`. Each may apply a subschema to the same member.
    name_patterns: u64,
    costs: Costs,
}

/// The error is a sentence for the operator. The compiler finds what is merely invalid.
pub(crate) fn analyze(schema: &Value) -> Result<Costs, String> {
    let mut graph = Graph::default();
    graph.add(schema, String::new(), 1, 1)?;
    for index in 0..graph.subschemas.len() {
        for reference in std::mem::take(&mut graph.subschemas[index].references) {
            let target = graph.resolve(reference);
            let target = target.map_err(|it| at(&graph.subschemas[index].pointer, &it))?;
            graph.subschemas[index].in_place.push(target);
        }
    }
    for index in 0..graph.subschemas.len() {
        let (work, chain) = graph.expand(index, 1)?;
        graph.costs.descent = graph.costs.descent.max(work * (1 + graph.name_patterns));
        graph.costs.chain = graph.costs.chain.max(chain);
    }
    Ok(graph.costs)
}

impl<'a> Graph<'a> {
    /// Adds a subschema that is compiled `times`, and those within it.
    fn add(
        &mut self,
        schema: &'a Value,
        pointer: String,
        depth: u32,
        times: u64,
    ) -> Result<usize, String> {
        self.compiled += times;
        if depth > DEPTH_MAX {
            return Err(at(&pointer, &format!("subschemas nest more than {DEPTH_MAX} levels")));
        }
        if pointer.len() > POINTER_BYTES_MAX {
            return Err(at(&pointer, &format!("this path exceeds {POINTER_BYTES_MAX} bytes")));
        }
        if self.compiled > SUBSCHEMAS_MAX {
            return Err(format!(
                "it has more than {SUBSCHEMAS_MAX} subschemas; those beside `unevaluatedProperties` \
                 and `unevaluatedItems` count {UNEVALUATED_FACTOR} times"
            ));
        }
        let index = self.subschemas.len();
        self.targets.insert(pointer.clone(), index);
        self.subschemas.push(Subschema { pointer: pointer.clone(), work: 1, ..Default::default() });
        let Some(keywords) = schema.as_object() else { return Ok(index) };
        self.add_keywords(index, keywords).map_err(|problem| at(&pointer, &problem))?;
        for (keyword, value) in keywords {
            let Some((form, is_in_place)) = applicator(keyword) else { continue };
            let is_repeated = self.subschemas[index].has_unevaluated
                && !["properties", "$defs", "definitions"].contains(&keyword.as_str());
            let times = if is_repeated { times * UNEVALUATED_FACTOR } else { times };
            for (suffix, child) in children(form, value) {
                let child =
                    self.add(child, format!("{pointer}/{keyword}{suffix}"), depth + 1, times)?;
                self.subschemas[index].in_place.extend(is_in_place.then_some(child));
            }
        }
        Ok(index)
    }

    fn add_keywords(
        &mut self,
        index: usize,
        keywords: &'a Map<String, Value>,
    ) -> Result<(), String> {
        for (keyword, value) in keywords {
            if ["$id", "pattern", "required", "dependentRequired", "dependencies"]
                .contains(&&**keyword)
            {
                self.costs.add_copied(value, 1);
            }
            let subschema = &mut self.subschemas[index];
            match (keyword.as_str(), value) {
                ("$schema", Value::String(it)) if it.trim_end_matches('#') != DIALECT => {
                    return Err(format!("`$schema` must be {DIALECT}, or absent"));
                }
                ("$id", _) if index > 0 => return Err("only the root may have an `$id`".to_owned()),
                ("$recursiveRef", _) => return Err("`$recursiveRef` is obsolete".to_owned()),
                // Within one resource, a dynamic reference has only one possible target.
                ("$ref" | "$dynamicRef", Value::String(it)) => subschema.references.push(it),
                ("$anchor" | "$dynamicAnchor", Value::String(name)) => {
                    let earlier = self.targets.insert(name.clone(), index);
                    if earlier.is_some_and(|it| it != index) {
                        return Err(format!("the anchor `{}` is defined twice", shortened(name)));
                    }
                }
                ("unevaluatedProperties" | "unevaluatedItems", _) => {
                    subschema.has_unevaluated = true
                }
                ("enum" | "required", Value::Array(items)) => {
                    subschema.work += items.len() as u64 / 8
                }
                ("multipleOf", Value::Number(it)) => self.costs.add_divisor(it.as_f64()),
                ("not", _) => self.costs.add_copied(value, BUILT_BYTE),
                ("pattern", Value::String(it)) => {
                    let size = self.add_pattern(it)?;
                    self.costs.string_byte = self.costs.string_byte.max(size);
                }
                ("patternProperties", Value::Object(patterns)) => {
                    let sizes = patterns.keys().map(|it| self.add_pattern(it));
                    let size = sizes.sum::<Result<u64, String>>()?;
                    self.costs.name_byte += size;
                    self.name_patterns = self.name_patterns.max(patterns.len() as u64);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn add_pattern(&mut self, pattern: &str) -> Result<u64, String> {
        let size = pattern::size(pattern).max(1);
        self.patterns_size = self.patterns_size.saturating_add(size);
        if self.patterns_size > PATTERNS_SIZE_MAX {
            return Err(format!(
                "the patterns have more than {PATTERNS_SIZE_MAX} characters, with repetitions written \
                 out; limit lengths with `maxLength` instead"
            ));
        }
        Ok(size)
    }

    fn resolve(&self, reference: &str) -> Result<usize, String> {
        let shown = shortened(reference);
        let Some(fragment) = reference.strip_prefix('#') else {
            return Err(format!(
                "the reference `{shown}` does not begin with `#`; a schema can only refer to itself, \
                 so copy the target into `$defs`"
            ));
        };
        let target = percent_decoded(fragment).and_then(|it| self.targets.get(&it).copied());
        target.ok_or_else(|| format!("the reference `{shown}` leads to no subschema"))
    }

    /// See [`Subschema::expansion`]. `depth` is the length of the chain that leads here.
    fn expand(&mut self, index: usize, depth: u32) -> Result<(u64, u32), String> {
        let too_long = || format!("references and combinations nest more than {DEPTH_MAX} levels");
        let subschema = &mut self.subschemas[index];
        if let Some(known) = subschema.expansion {
            return Ok(known);
        }
        if std::mem::replace(&mut subschema.is_being_expanded, true) {
            let problem = "references form a cycle that never moves to a field or an item";
            return Err(at(&subschema.pointer, problem));
        }
        if depth > DEPTH_MAX {
            return Err(at(&subschema.pointer, &too_long()));
        }
        let factor = if subschema.has_unevaluated { UNEVALUATED_FACTOR } else { 1 };
        let (mut work, mut chain) = (subschema.work, 1);
        for child in std::mem::take(&mut subschema.in_place) {
            let (child_work, child_chain) = self.expand(child, depth + 1)?;
            (work, chain) = (work + factor * child_work, chain.max(child_chain + 1));
        }
        let subschema = &mut self.subschemas[index];
        if chain > DEPTH_MAX {
            return Err(at(&subschema.pointer, &too_long()));
        }
        if work > EXPANSION_MAX {
            let problem =
                format!("more than {EXPANSION_MAX} subschemas and constants apply to one value");
            return Err(at(&subschema.pointer, &problem));
        }
        subschema.expansion = Some((work, chain));
        Ok((work, chain))
    }
}

/// The subschemas of a keyword, each with the end of its pointer.
fn children(form: Form, value: &Value) -> Vec<(String, &Value)> {
    let escaped = |name: &str| format!("/{}", name.replace('~', "~0").replace('/', "~1"));
    match (form, value) {
        (Form::One, _) => vec![(String::new(), value)],
        (Form::List, Value::Array(items)) => {
            items.iter().enumerate().map(|(index, item)| (format!("/{index}"), item)).collect()
        }
        (Form::Named, Value::Object(members)) => {
            members.iter().map(|(name, member)| (escaped(name), member)).collect()
        }
        (Form::List | Form::Named, _) => Vec::new(),
    }
}

fn percent_decoded(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}
