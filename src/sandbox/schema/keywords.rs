//! The keywords that only linked schemas have. Each takes the fuel for its own work, so an expensive one
//! does not make other fields cost more.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use jsonschema::{
    Draft, Keyword, PatternOptions, ValidationError, Validator,
    json::{Node, Object},
};
use serde_json::{Map, Value};

use crate::{
    explain::explained,
    metered::{self, Metered, MeteredNode},
    pattern::Pattern,
    shortened,
};

/// Followed by the keyword that a violation names.
pub(crate) const PREFIX: &str = "tombolo:";
/// Accepts everything, for the fuel of an access.
pub(crate) const STEP: &str = "tombolo:step";
/// An annotation: the subschema of a `not` as the user wrote it.
pub(crate) const SOURCE: &str = "tombolo:source";

const FORMAT_BYTE: u64 = 16;
const DIVISION: u64 = 200;
/// A division of numbers with hundreds of digits.
const LONG_DIVISION: u64 = 20_000;
/// The memory of a pattern that the validator runs itself, and of its cache in one thread.
const PATTERN_BYTES_MAX: usize = 32 << 20;
const PATTERN_CACHE_BYTES_MAX: usize = 512 << 10;

pub(crate) enum Check {
    Step,
    Never,
    /// Like `Never`, for an array that breaks `contains`.
    Uncontained,
    Constant(Value),
    Pattern(Arc<Pattern>),
    /// The value is a member whose name matches one of these.
    Name(Vec<Arc<Pattern>>),
    /// Each member has one of the names, or matches one of the patterns.
    Closed(HashSet<String>, Vec<Arc<Pattern>>),
    /// A validator with one keyword.
    Delegated {
        validator: Arc<Validator<Metered>>,
        divisor: Option<f64>,
    },
}

/// The checks of a schema. The value of a keyword is an index into them.
#[derive(Default)]
pub(crate) struct Checks {
    checks: Vec<Arc<Check>>,
    keywords: BTreeSet<String>,
    validators: HashMap<(Value, Draft), Arc<Validator<Metered>>>,
}

impl Checks {
    pub(crate) fn add(&mut self, out: &mut Map<String, Value>, keyword: &str, check: Check) {
        let keyword = format!("{PREFIX}{keyword}");
        out.insert(keyword.clone(), self.checks.len().into());
        self.keywords.insert(keyword);
        self.checks.push(Arc::new(check));
    }

    /// A subschema with only this check.
    pub(crate) fn alone(&mut self, keyword: &str, check: Check) -> Value {
        let mut out = Map::new();
        self.add(&mut out, keyword, check);
        out.into()
    }

    pub(crate) fn delegated(&mut self, schema: Value, draft: Draft) -> Result<Check, String> {
        let key = (schema.clone(), draft);
        if !self.validators.contains_key(&key) {
            let options = jsonschema::options_for::<Metered>().with_draft(draft).offline();
            let validator = options.should_validate_formats(true).build(&schema);
            let validator = validator.map_err(|it| shortened(&it.to_string()))?;
            self.validators.insert(key.clone(), Arc::new(validator));
        }
        let validator = Arc::clone(&self.validators[&key]);
        Ok(Check::Delegated { validator, divisor: schema["multipleOf"].as_f64() })
    }

    /// Compiles the linked schema that has these checks.
    pub(crate) fn compile(
        self,
        schema: &Value,
        indexes_unions: bool,
    ) -> Result<Validator<Metered>, String> {
        // This engine never backtracks.
        let patterns = PatternOptions::regex()
            .size_limit(PATTERN_BYTES_MAX)
            .dfa_size_limit(PATTERN_CACHE_BYTES_MAX);
        let mut options = jsonschema::options_for::<Metered>()
            .with_draft(Draft::Draft202012)
            .offline()
            .with_pattern_options(patterns)
            .with_keyword(STEP, |_, _, _| Ok(Box::new(Shared(Arc::new(Check::Step)))));
        if !indexes_unions {
            // The validator builds no such index if this keyword is not its own.
            options = options.with_keyword("const", |_, value, _| {
                Ok(Box::new(Shared(Arc::new(Check::Constant(value.clone())))))
            });
        }
        let checks = Arc::new(self.checks);
        for keyword in self.keywords {
            let checks = Arc::clone(&checks);
            options = options.with_keyword(keyword, move |_, index, _| {
                let check = index.as_u64().and_then(|it| checks.get(usize::try_from(it).ok()?));
                let check = check.ok_or_else(|| ValidationError::custom("a check is missing"))?;
                Ok(Box::new(Shared(Arc::clone(check))))
            });
        }
        options.build(schema).map_err(|it| shortened(&it.to_string()))
    }
}

struct Shared(Arc<Check>);

impl<'a> Keyword<'a, Metered> for Shared {
    fn is_valid(&self, value: MeteredNode<'a>) -> bool {
        metered::charge_access();
        match &*self.0 {
            Check::Step => true,
            Check::Never | Check::Uncontained => false,
            Check::Constant(constant) => value.equals_value(constant),
            Check::Pattern(pattern) => value.as_string().is_none_or(|it| pattern.is_match(&it)),
            Check::Name(patterns) => patterns.iter().any(|it| it.is_match(value.name())),
            Check::Closed(names, patterns) => unexpected(&value, names, patterns).next().is_none(),
            Check::Delegated { validator, divisor } => {
                metered::spend(match divisor {
                    Some(divisor) => value
                        .as_number()
                        .and_then(|it| it.as_f64())
                        .map_or(0, |it| division(it, *divisor)),
                    None => FORMAT_BYTE * value.string_length().unwrap_or(0),
                });
                validator.is_valid(value)
            }
        }
    }

    fn validate(&self, value: MeteredNode<'a>) -> Result<(), ValidationError<'a>> {
        if self.is_valid(value.clone()) {
            return Ok(());
        }
        let subject = value.subject();
        let problem = match &*self.0 {
            Check::Step | Check::Never | Check::Name(_) => {
                format!("False schema does not allow {subject}")
            }
            Check::Uncontained => {
                format!("too few or too many items of {subject} satisfy `contains`")
            }
            Check::Constant(constant) => format!("{constant} was expected"),
            Check::Pattern(pattern) => format!("{subject} does not match \"{}\"", pattern.shown()),
            Check::Closed(names, patterns) => {
                let names: Vec<_> = unexpected(&value, names, patterns).collect();
                let verb = if names.len() == 1 { "was" } else { "were" };
                format!(
                    "Additional properties are not allowed ('{}' {verb} unexpected)",
                    names.join("', '")
                )
            }
            Check::Delegated { validator, .. } => match validator.validate(value) {
                Ok(()) => return Ok(()),
                Err(error) => explained(&error, &subject),
            },
        };
        Err(ValidationError::custom(shortened(&problem)))
    }
}

fn unexpected(
    value: &MeteredNode<'_>,
    names: &HashSet<String>,
    patterns: &[Arc<Pattern>],
) -> impl Iterator<Item = String> {
    let members = value.as_object().into_iter().flat_map(|it| it.members());
    let is_known = |name: &str| names.contains(name) || patterns.iter().any(|it| it.is_match(name));
    members.filter(move |(name, _)| !is_known(name)).map(|(name, _)| name.into_owned())
}

fn division(dividend: f64, divisor: f64) -> u64 {
    let is_long = |it: f64| it != 0.0 && !(1e-20..1e20).contains(&it.abs());
    let is_small_integer = |it: f64| it.fract() == 0.0 && it.abs() < 1e15;
    if is_long(dividend) || is_long(divisor) {
        LONG_DIVISION
    } else if is_small_integer(dividend) && is_small_integer(divisor) {
        0
    } else {
        DIVISION
    }
}
