//! Rewrites a schema of any draft as one of 2020-12 whose references are all `#` or `#/$defs/NUMBER`.
//!
//! The result has only what the root reaches, and no annotations. So the validator compiles each target
//! once, however many ids lie on the ways to it, and never sees an address.
//!
//! Invariant: a subschema of the result takes fuel whenever it is applied.

mod assertions;
mod members;

use std::collections::{BTreeSet, HashMap, HashSet};

use jsonschema::Draft;
use serde_json::{Map, Value, json};

use crate::{
    ENFORCE_FORMATS, at,
    keywords::{Check, Checks, SOURCE, STEP},
    metered::size_of_constant,
    pattern::Patterns,
    places::{Places, Scope},
    shape::{Form, Graph, Limits, Shape, Targets, applicator},
    shortened,
};

const LIMITS: Limits = Limits {
    depth: u32::MAX,
    chain: 100,
    pointer_bytes: 2048,
    subschemas: 100_000,
    expansion: 1_000_000,
    collected: 30_000_000,
    pairs: 30_000_000,
};
/// The size of the result, about in bytes. References and dynamic scopes can copy a part many times.
const SIZE_MAX: u64 = 16 << 20;
const SUBSCHEMA_SIZE: u64 = 100;
/// A chain of targets takes quadratic time to compile.
const TARGETS_MAX: usize = 10_000;
/// The most names in a warning.
const NAMES_MAX: usize = 20;

type Keywords = Map<String, Value>;

pub(crate) struct Linked {
    pub(crate) schema: Value,
    pub(crate) checks: Checks,
    pub(crate) shape: Shape,
    pub(crate) warnings: Vec<String>,
}

/// What a subschema inherits on the way to it.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Context {
    scope: Scope,
    /// Whether an `unevaluatedProperties` needs to know which members it evaluates.
    is_observed: bool,
}

/// In the root of a schema: unknown keywords and formats are meant to check nothing.
const IGNORE_UNKNOWN: &str = "x-ignore-unknown";
/// Keywords that describe or structure a schema, in the drafts, in OpenAPI and in generators.
const ANNOTATIONS: &str = "$anchor $comment $defs $id $ref $schema $vocabulary contentEncoding contentMediaType \
    contentSchema default definitions deprecated description discriminator example examples externalDocs id \
    markdownDescription readOnly title writeOnly xml";

struct Linker<'a> {
    places: Places<'a>,
    /// The root, and what becomes its `$defs`.
    targets: Vec<(&'a Value, Context)>,
    numbers: HashMap<(*const Value, Context), usize>,
    /// See [`link`].
    level2_targets: Option<Targets>,
    size: u64,
    checks: Checks,
    patterns: Patterns,
    /// The fuel for a byte of a name, under each pattern that the validator runs itself.
    name_costs: HashMap<String, u64>,
    /// The keywords and values that the meta-schema has accepted.
    valid: HashSet<(&'a str, &'a Value)>,
    enforces_formats: Option<bool>,
    ignored_formats: BTreeSet<&'a str>,
    ignored_keywords: BTreeSet<&'a str>,
}

/// The error is a sentence for the operator.
///
/// With `level2_targets`, the limits of release 0.3 have bounded the schema, and none applies here. Those
/// targets are not copied into the subschemas around them, so the result grows only by a small factor.
pub(crate) fn link(root: &Value, level2_targets: Option<Targets>) -> Result<Linked, String> {
    let (limits, patterns) = match level2_targets {
        Some(_) => (Limits::NONE, Patterns::unlimited()),
        None => (LIMITS, Patterns::default()),
    };
    let option = root
        .get(ENFORCE_FORMATS)
        .map(|it| it.as_bool().ok_or_else(|| format!("`{ENFORCE_FORMATS}` must be true or false")));
    let mut linker = Linker {
        places: Places::of(root)?,
        targets: Vec::new(),
        numbers: HashMap::new(),
        level2_targets,
        size: 0,
        checks: Checks::default(),
        patterns,
        name_costs: HashMap::new(),
        valid: HashSet::new(),
        enforces_formats: option.transpose()?,
        ignored_formats: BTreeSet::new(),
        ignored_keywords: BTreeSet::new(),
    };
    linker.reference(root, &Context::default())?;
    let mut definitions = Map::new();
    while let Some((target, context)) = linker.targets.get(definitions.len()).cloned() {
        definitions.insert(definitions.len().to_string(), linker.rewrite(target, &context)?);
    }
    let mut schema = definitions.remove("0").unwrap_or_default();
    schema["$defs"] = definitions.into();
    let name_cost = |pattern: &str| linker.name_costs.get(pattern).copied().unwrap_or(0);
    let shape = Graph::of(&schema, &limits, &name_cost).and_then(|it| it.shape());
    let shape = shape.map_err(|(pointer, problem)| at(&linker.origin(&pointer), &problem))?;
    Ok(Linked {
        schema,
        shape,
        warnings: linker.warnings(root[IGNORE_UNKNOWN] == true),
        checks: linker.checks,
    })
}

impl<'a> Linker<'a> {
    fn error(&self, part: &Value, problem: &str) -> String {
        at(&self.places.pointer(part), problem)
    }

    /// The pointer in the file for one in the result.
    fn origin(&self, pointer: &str) -> String {
        let Some(path) = pointer.strip_prefix("/$defs/") else { return pointer.to_owned() };
        let (number, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        self.places.pointer(self.targets[number.parse().unwrap_or(0)].0) + rest
    }

    fn grow(&mut self, size: u64) -> Result<(), String> {
        self.size += size;
        if self.size > SIZE_MAX && self.level2_targets.is_none() {
            return Err(format!("it exceeds {} MiB with its references resolved", SIZE_MAX >> 20));
        }
        Ok(())
    }

    fn entered(&mut self, schema: &Value, context: &Context) -> Result<Context, String> {
        let mut context = context.clone();
        let work = self.places.enter(&mut context.scope, schema);
        self.grow(work as u64)?;
        context.is_observed |= Draft::Draft201909 <= self.places.draft(schema)
            && schema.get("unevaluatedProperties").is_some();
        Ok(context)
    }

    /// The value of a `$ref` to `target`.
    fn reference(&mut self, target: &'a Value, context: &Context) -> Result<Value, String> {
        let context = self.entered(target, context)?;
        let number = *self.numbers.entry((target, context.clone())).or_insert_with(|| {
            self.targets.push((target, context));
            self.targets.len() - 1
        });
        if number > TARGETS_MAX && self.level2_targets.is_none() {
            return Err(format!("its references have more than {TARGETS_MAX} targets"));
        }
        Ok(if number == 0 { "#".into() } else { format!("#/$defs/{number}").into() })
    }

    fn in_place(&mut self, schema: &'a Value, context: &Context) -> Result<Value, String> {
        let is_target = self
            .level2_targets
            .as_ref()
            .zip(schema.as_object())
            .is_some_and(|(targets, it)| targets.contains(&std::ptr::from_ref(it)));
        // These compile what is beside them again, but no target of a reference.
        let unevaluated = schema.get("unevaluatedProperties").or(schema.get("unevaluatedItems"));
        if is_target || unevaluated.is_some() {
            return Ok(one("$ref", self.reference(schema, context)?));
        }
        let context = self.entered(schema, context)?;
        self.rewrite(schema, &context)
    }

    /// A subschema for a member or an item. Moving there has taken fuel.
    fn below(&mut self, schema: &'a Value, context: &Context) -> Result<Value, String> {
        match schema {
            Value::Bool(_) => self.grow(SUBSCHEMA_SIZE).map(|()| schema.clone()),
            _ => self.in_place(schema, &Context { is_observed: false, ..context.clone() }),
        }
    }

    fn rewrite(&mut self, schema: &'a Value, context: &Context) -> Result<Value, String> {
        self.grow(SUBSCHEMA_SIZE)?;
        let mut out = Keywords::new();
        match schema {
            Value::Bool(true) => {}
            Value::Bool(false) => self.checks.add(&mut out, "falseSchema", Check::Never),
            Value::Object(keywords) => self.add_keywords(schema, keywords, context, &mut out)?,
            _ => return Err(self.error(schema, "expected a schema, of type object or boolean")),
        }
        if !(out.get("type").is_some_and(Value::is_string) || out.contains_key("$ref")) {
            out.insert(STEP.to_owned(), true.into());
        }
        Ok(out.into())
    }

    fn add_keywords(
        &mut self,
        schema: &'a Value,
        keywords: &'a Keywords,
        context: &Context,
        out: &mut Keywords,
    ) -> Result<(), String> {
        let draft = self.places.draft(schema);
        if draft > Draft::Draft202012 {
            let problem = "`$schema` must be the address of draft 4, 6, 7, 2019-09 or 2020-12, such as \
                           http://json-schema.org/draft-07/schema#, or absent";
            return Err(self.error(schema, problem));
        }
        if let Some(reference) = keywords.get("$ref").filter(|_| draft <= Draft::Draft7) {
            keywords.iter().for_each(|(keyword, value)| self.ignore(keyword, value));
            return self.add_reference(schema, ("$ref", reference), context, out);
        }
        self.grow(keywords.len() as u64)?;
        for (keyword, value) in keywords {
            match keyword.as_str() {
                "$defs" | "definitions" | "$id" | "$anchor" => {}
                "contentEncoding" | "contentMediaType" | "contentSchema" => {}
                _ if !draft.is_known_keyword(keyword) => self.ignore(keyword, value),
                "$recursiveRef" if draft != Draft::Draft201909 => {
                    return Err(
                        self.error(schema, "`$recursiveRef` needs the `$schema` of 2019-09")
                    );
                }
                "$ref" | "$dynamicRef" | "$recursiveRef" => {
                    self.add_reference(schema, (keyword, value), context, out)?;
                }
                _ => match applicator(keyword) {
                    Some(kind) => {
                        self.add_applicator(schema, (keyword, value), kind, context, out)?
                    }
                    None => self.add_assertion(schema, (keyword, value), out)?,
                },
            }
        }
        self.rewrite_pattern_properties(schema, context, out)?;
        assertions::look_up_constants(out);
        // Before 2020-12, `contains` evaluates no item for `unevaluatedItems`.
        if draft == Draft::Draft201909 && out.contains_key("contains") {
            let moved = ["contains", "minContains", "maxContains"].map(|it| out.remove_entry(it));
            let mut branch =
                one("if", one("not", Value::Object(moved.into_iter().flatten().collect())));
            branch["then"] = self.checks.alone("contains", Check::Uncontained);
            also(out, branch);
        }
        Ok(())
    }

    /// Notes a keyword that checks nothing, unless nobody expects a check of it.
    fn ignore(&mut self, keyword: &'a str, value: &Value) {
        let is_annotation = keyword.starts_with("x-")
            || ANNOTATIONS.split_whitespace().any(|name| name == keyword)
            || (keyword == "nullable" && *value == false);
        if !is_annotation {
            self.ignored_keywords.insert(keyword);
        }
    }

    fn add_reference(
        &mut self,
        schema: &Value,
        (keyword, value): (&str, &Value),
        context: &Context,
        out: &mut Keywords,
    ) -> Result<(), String> {
        let text = value.as_str().ok_or_else(|| self.error(value, "expected a string"))?;
        self.grow(text.len() as u64)?;
        let mut target = self.places.resolve(schema, text).map_err(|it| self.error(schema, &it))?;
        if keyword != "$ref" {
            target = self.places.rebound(&context.scope, text, target);
        }
        if let Some(other) = out.insert("$ref".to_owned(), self.reference(target, context)?) {
            also(out, one("$ref", other));
        }
        Ok(())
    }

    fn add_applicator(
        &mut self,
        schema: &'a Value,
        (keyword, value): (&'a str, &'a Value),
        (form, is_in_place): (Form, bool),
        context: &Context,
        out: &mut Keywords,
    ) -> Result<(), String> {
        // TypeBox writes the tuples of draft 7 without a `$schema`.
        let is_tuple = schema["items"].is_array()
            && (schema.get("prefixItems").is_none()
                || self.places.draft(schema) < Draft::Draft202012);
        let (keyword, form) = match keyword {
            "items" if is_tuple => ("prefixItems", Form::List),
            "additionalItems" if is_tuple => ("items", form),
            "additionalItems" => return Ok(()),
            _ => (keyword, form),
        };
        let child = if is_in_place { Self::in_place } else { Self::below };
        let mut linked = match (form, value) {
            (Form::One, _) => child(self, value, context)?,
            (Form::List, Value::Array(items)) if !items.is_empty() => {
                items.iter().map(|it| child(self, it, context)).collect::<Result<_, _>>()?
            }
            // zod's empty tuple and union.
            (Form::List, Value::Array(_)) if !is_in_place => return Ok(()),
            (Form::List, Value::Array(_)) if keyword == "anyOf" => {
                json!([self.checks.alone("falseSchema", Check::Never)])
            }
            (Form::List, _) => {
                return Err(self.error(value, "expected a list of one or more schemas"));
            }
            (Form::Named, Value::Object(members)) => {
                let mut linked = Map::new();
                for (name, member) in members {
                    self.grow(name.len() as u64)?;
                    let member = match keyword == "dependencies" && member.is_array() {
                        true => self.copy("required", member)?,
                        false => child(self, member, context)?,
                    };
                    linked.insert(name.clone(), member);
                }
                linked.into()
            }
            (Form::Named, _) => return Err(self.error(value, "expected an object")),
        };
        if keyword == "not" {
            // The validator keeps a copy.
            self.grow(size_of_constant(value))?;
            linked[SOURCE] = shortened(&value.to_string()).into();
        }
        match (keyword, linked) {
            ("allOf", Value::Array(parts)) => parts.into_iter().for_each(|it| also(out, it)),
            (_, linked) => drop(out.insert(keyword.to_owned(), linked)),
        }
        Ok(())
    }

    fn warnings(&self, ignores_unknown: bool) -> Vec<String> {
        let list = |names: &BTreeSet<&str>| {
            let shown = names.iter().take(NAMES_MAX).map(|it| format!("`{}`", shortened(it)));
            let rest = (NAMES_MAX < names.len()).then(|| "...".to_owned());
            (!names.is_empty()).then(|| shown.chain(rest).collect::<Vec<_>>().join(", "))
        };
        let remedy = format!("correct them, or add `\"{IGNORE_UNKNOWN}\": true` to its root");
        let formats = list(&self.ignored_formats).and_then(|names| match self.enforces_formats {
            Some(_) if ignores_unknown => None,
            Some(_) => Some(format!(
                "the schema has unknown formats, which check nothing: {names}; {remedy}"
            )),
            None => Some(format!(
                "the schema's formats check nothing: {names}; use --enforce-formats, or add \
                 `\"{ENFORCE_FORMATS}\"` with true or false to its root"
            )),
        });
        let keywords = list(&self.ignored_keywords).filter(|_| !ignores_unknown).map(|names| {
            format!("in the schema's draft, these keywords check nothing: {names}; {remedy}")
        });
        formats.into_iter().chain(keywords).collect()
    }
}

/// A schema with one keyword. Unlike `json!`, this does not copy the value.
fn one(keyword: &str, value: Value) -> Value {
    Value::Object(Map::from_iter([(keyword.to_owned(), value)]))
}

/// Adds a subschema to `allOf`.
fn also(out: &mut Keywords, mut part: Value) {
    // Otherwise the validator merges the parts, in quadratic time and without fuel.
    part[STEP] = true.into();
    if let Value::Array(parts) = out.entry("allOf").or_insert_with(|| json!([])) {
        parts.push(part);
    }
}
