//! The graph of a schema's subschemas: its limits, and what checking against it costs.
//!
//! A subschema is applied *in place* if it checks the same value as its parent, like those of `allOf`
//! and `$ref`. Such edges must have no cycle, and their expansion is limited. Every other edge moves
//! into the value, which the meter sees.

use std::collections::{BTreeMap, HashSet};

use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use crate::metered::{ACCESS, BUILT_BYTE, Costs};

/// The most work for the indexes that lead from a member's value to a branch of a union.
const INDEX_WORK_MAX: u64 = 20_000_000;
/// `unevaluatedProperties` and `unevaluatedItems` compile and run the subschemas beside them again.
const UNEVALUATED_FACTOR: u64 = 3;

pub(crate) struct Limits {
    /// Subschemas that are written within each other.
    pub(crate) depth: u32,
    /// Subschemas that are applied in place by each other.
    pub(crate) chain: u32,
    pub(crate) pointer_bytes: usize,
    pub(crate) subschemas: u64,
    /// The subschemas that one subschema applies in place.
    pub(crate) expansion: u64,
    /// The subschemas and names that all `unevaluatedProperties` and `unevaluatedItems` collect.
    pub(crate) collected: u64,
    /// The compiler compares the subschemas with references that can apply to one value in pairs.
    pub(crate) pairs: u64,
}

impl Limits {
    pub(crate) const NONE: Self = Self {
        depth: u32::MAX,
        chain: u32::MAX,
        pointer_bytes: usize::MAX,
        subschemas: u64::MAX,
        expansion: u64::MAX,
        collected: u64::MAX,
        pairs: u64::MAX,
    };
}

/// The keywords of the subschemas that references lead to.
pub(crate) type Targets = HashSet<*const Map<String, Value>>;

pub(crate) struct Shape {
    pub(crate) costs: Costs,
    pub(crate) indexes_unions: bool,
}

/// A JSON pointer, and a sentence for the operator.
type Problem = (String, String);

/// How a keyword contains subschemas.
#[derive(Clone, Copy)]
pub(crate) enum Form {
    One,
    List,
    Named,
}

/// The form of a keyword with subschemas, and whether it applies them in place.
pub(crate) fn applicator(keyword: &str) -> Option<(Form, bool)> {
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

/// A subschema together with those that it applies in place.
#[derive(Clone, Copy, Default)]
struct Expansion {
    /// The number of subschemas, and a share of their constants.
    work: u64,
    /// The part of it that `unevaluatedProperties` and `unevaluatedItems` go through.
    unevaluated_work: u64,
    /// The number of `properties`.
    names: u64,
    /// The fuel of the `patternProperties` for a byte of a name.
    name_byte: u64,
    chain: u32,
}

#[derive(Default)]
struct Subschema<'a> {
    pointer: String,
    keywords: Option<&'a Map<String, Value>>,
    in_place: Vec<usize>,
    references: Vec<&'a str>,
    /// Whether a reference is written in it, at any depth.
    refers: bool,
    has_unevaluated: bool,
    /// Covers only its own keywords as long as `chain` is 0.
    expansion: Expansion,
    is_being_expanded: bool,
}

/// A schema whose references all begin with `#`.
pub(crate) struct Graph<'a> {
    limits: &'a Limits,
    name_cost: &'a dyn Fn(&str) -> u64,
    subschemas: Vec<Subschema<'a>>,
    /// By pointer and by anchor.
    targets: BTreeMap<String, usize>,
    pub(crate) referenced: Targets,
    compiled: u64,
    pairs: u64,
}

impl<'a> Graph<'a> {
    pub(crate) fn of(
        schema: &'a Value,
        limits: &'a Limits,
        name_cost: &'a dyn Fn(&str) -> u64,
    ) -> Result<Self, Problem> {
        let (subschemas, targets, referenced) = Default::default();
        let mut graph =
            Self { limits, name_cost, subschemas, targets, referenced, compiled: 0, pairs: 0 };
        graph.add(schema, String::new(), 1, 1)?;
        let keywords: Vec<_> = graph.subschemas.iter().map(|it| it.keywords).collect();
        for subschema in &mut graph.subschemas {
            for reference in &subschema.references {
                let name = reference.strip_prefix('#').map(percent_decode_str);
                let target = name.and_then(|it| graph.targets.get(&*it.decode_utf8().ok()?));
                let missing =
                    || (subschema.pointer.clone(), "the reference has no target".to_owned());
                let target = *target.ok_or_else(missing)?;
                subschema.in_place.push(target);
                graph.referenced.extend(keywords[target].map(std::ptr::from_ref));
            }
        }
        for index in 0..graph.subschemas.len() {
            graph.expand(index, 1)?;
        }
        Ok(graph)
    }

    /// The subschemas that are no booleans, beginning with the root.
    pub(crate) fn objects(&self) -> impl Iterator<Item = &'a Map<String, Value>> {
        self.subschemas.iter().filter_map(|it| it.keywords)
    }

    pub(crate) fn shape(&self) -> Result<Shape, Problem> {
        let mut costs = Costs::default();
        let (mut collected, mut branches, mut constants) = (0, 0_u64, 0);
        for Subschema { keywords, expansion, has_unevaluated, .. } in &self.subschemas {
            costs.chain = costs.chain.max(expansion.chain);
            costs.member = costs.member.max(expansion.unevaluated_work / 4);
            costs.name_byte = costs.name_byte.max(expansion.name_byte);
            collected += if *has_unevaluated { expansion.work + expansion.names } else { 0 };
            for (keyword, value) in keywords.iter().copied().flatten() {
                match keyword.as_str() {
                    "anyOf" | "oneOf" if length(value) > 2 => branches += expansion.work,
                    "const" => constants += 1,
                    "enum" | "properties" => constants += length(value),
                    "required" | "dependentRequired" | "dependencies" => {
                        constants += length(value);
                        costs.add_copied(value, 1);
                    }
                    "not" => costs.add_copied(value, BUILT_BYTE),
                    _ => {}
                }
            }
        }
        if self.pairs > self.limits.pairs {
            return Err((
                String::new(),
                "its combinations have too many branches with references".to_owned(),
            ));
        }
        if collected > self.limits.collected {
            let problem = format!(
                "its `unevaluated` keywords depend on more than {} subschemas in all",
                self.limits.collected
            );
            return Err((String::new(), problem));
        }
        if self.objects().any(|it| it.contains_key("unevaluatedItems")) {
            costs.item = costs.member;
        }
        // An access also pays for the chain that leads to it.
        costs.access = ACCESS.max(u64::from(costs.chain) / 4);
        Ok(Shape { costs, indexes_unions: branches.saturating_mul(constants) <= INDEX_WORK_MAX })
    }

    /// Adds a subschema that is compiled `times`, and those within it.
    fn add(
        &mut self,
        schema: &'a Value,
        pointer: String,
        depth: u32,
        times: u64,
    ) -> Result<usize, Problem> {
        let limits = self.limits;
        self.compiled += times;
        if depth > limits.depth {
            return Err((pointer, format!("subschemas nest more than {} levels", limits.depth)));
        }
        if pointer.len() > limits.pointer_bytes {
            return Err((pointer, format!("this path exceeds {} bytes", limits.pointer_bytes)));
        }
        if self.compiled > limits.subschemas {
            return Err((
                String::new(),
                format!("it has more than {} subschemas", limits.subschemas),
            ));
        }
        let (index, keywords) = (self.subschemas.len(), schema.as_object());
        self.targets.insert(pointer.clone(), index);
        self.subschemas.push(Subschema {
            pointer: pointer.clone(),
            keywords,
            ..Default::default()
        });
        let Some(keywords) = keywords else { return Ok(index) };
        self.add_keywords(index, keywords)?;
        let (mut referring, mut overlapping) = (0, 0);
        for (keyword, value) in keywords {
            let Some((form, is_in_place)) = applicator(keyword) else { continue };
            let is_repeated = self.subschemas[index].has_unevaluated
                && !["properties", "$defs", "definitions"].contains(&keyword.as_str());
            let times = if is_repeated { times * UNEVALUATED_FACTOR } else { times };
            for (suffix, child) in children(form, value) {
                let child =
                    self.add(child, format!("{pointer}/{keyword}{suffix}"), depth + 1, times)?;
                self.subschemas[index].in_place.extend(is_in_place.then_some(child));
                if self.subschemas[child].refers && keyword != "$defs" {
                    referring += 1;
                    overlapping += u64::from(is_in_place || keyword == "patternProperties");
                }
            }
        }
        self.pairs += referring * overlapping;
        self.subschemas[index].refers = referring > 0 || keywords.contains_key("$ref");
        Ok(index)
    }

    fn add_keywords(
        &mut self,
        index: usize,
        keywords: &'a Map<String, Value>,
    ) -> Result<(), Problem> {
        let subschema = &mut self.subschemas[index];
        for (keyword, value) in keywords {
            match (keyword.as_str(), value) {
                // Within one resource, a dynamic reference has only one possible target.
                ("$ref" | "$dynamicRef", Value::String(it)) => subschema.references.push(it),
                ("$anchor" | "$dynamicAnchor", Value::String(name)) => {
                    let earlier = self.targets.insert(name.clone(), index);
                    if earlier.is_some_and(|it| it != index) {
                        return Err((subschema.pointer.clone(), "the anchor is taken".to_owned()));
                    }
                }
                ("unevaluatedProperties" | "unevaluatedItems", _) => {
                    subschema.has_unevaluated = true
                }
                ("enum" | "required", _) => subschema.expansion.work += length(value) / 8,
                ("properties", _) => subschema.expansion.names = length(value),
                ("patternProperties", Value::Object(patterns)) => {
                    subschema.expansion.name_byte =
                        patterns.keys().map(|it| (self.name_cost)(it)).sum();
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// `depth` is the length of the chain that leads here.
    fn expand(&mut self, index: usize, depth: u32) -> Result<Expansion, Problem> {
        let limits = self.limits;
        let too_long =
            || format!("references and combinations nest more than {} levels", limits.chain);
        let subschema = &mut self.subschemas[index];
        if subschema.expansion.chain > 0 {
            return Ok(subschema.expansion);
        }
        let pointer = subschema.pointer.clone();
        if std::mem::replace(&mut subschema.is_being_expanded, true) {
            let problem = "references form a cycle that never moves to a field or an item";
            return Err((pointer, problem.to_owned()));
        }
        if depth > limits.chain {
            return Err((pointer, too_long()));
        }
        let (own, has_unevaluated) = (subschema.expansion, subschema.has_unevaluated);
        let mut all = Expansion { work: own.work + 1, chain: 1, ..own };
        for child in std::mem::take(&mut subschema.in_place) {
            let child = self.expand(child, depth + 1)?;
            all.work += child.work * if has_unevaluated { UNEVALUATED_FACTOR } else { 1 };
            all.unevaluated_work += child.unevaluated_work;
            all.names += child.names;
            all.name_byte += child.name_byte;
            all.chain = all.chain.max(child.chain + 1);
        }
        if has_unevaluated {
            all.unevaluated_work = all.work;
        }
        if all.chain > limits.chain {
            return Err((pointer, too_long()));
        }
        if all.work > limits.expansion {
            let limit = limits.expansion;
            return Err((
                pointer,
                format!("more than {limit} subschemas and constants apply to one value"),
            ));
        }
        self.subschemas[index].expansion = all;
        Ok(all)
    }
}

fn length(value: &Value) -> u64 {
    value.as_array().map(Vec::len).or(value.as_object().map(Map::len)).unwrap_or(0) as u64
}

/// The subschemas of a keyword, each with the end of its pointer.
fn children(form: Form, value: &Value) -> Vec<(String, &Value)> {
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

/// A name as a segment of a JSON pointer.
pub(crate) fn escaped(name: &str) -> String {
    format!("/{}", name.replace('~', "~0").replace('/', "~1"))
}
