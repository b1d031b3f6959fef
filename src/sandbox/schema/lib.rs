//! Checks JSON text against a JSON Schema (drafts 4 to 2020-12), with bounded work.
//!
//! * `link`: rewrites a schema in one simple form, with the targets that `places` finds.
//! * `shape`: refuses that form if it is too complex.
//! * `keywords`: compiles it, with checks of our own for `pattern` and other expensive keywords.
//! * `metered`: charges the validator for each access to a value, and stops it without fuel.
//!
//! Invariants:
//! * A schema refers only to itself: nothing here reads a file or uses the network.
//! * A verdict depends only on the schema and the values, never on time or load.
//! * Only [`Schema::brief_verdict`] runs the validator on the caller's stack.

mod explain;
mod keywords;
mod level2;
mod link;
mod metered;
mod pattern;
mod places;
mod shape;
#[cfg(test)]
mod tests;
mod text;
mod unique;

use std::{io, thread};

use jsonschema::{ValidationError, Validator, json::JsonText};

use self::link::Linked;
use self::metered::{Budget, Costs, Metered, MeteredNode};
pub use self::text::{stored_form, with_enforced_formats};

/// The size of the largest schema, without its white space.
pub const SCHEMA_BYTES_MAX: usize = 2 << 20;
/// The size of the largest value that is checked. No request is larger.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
/// The keyword of a schema's root that makes `format` an assertion.
pub const ENFORCE_FORMATS: &str = "x-enforce-formats";

/// The fuel of a request, which grows with its size. A unit is about 5 ns of work.
const FUEL: u64 = 100_000_000;
const FUEL_PER_BYTE: u64 = 1024;
const FUEL_MAX: u64 = 1_000_000_000;
const BRIEF_FUEL: u64 = 200_000;
/// The most subschemas that a brief check has on the stack.
const BRIEF_NESTING: u32 = 96;
/// Enough for the deepest value, with the longest chain of subschemas at each level.
const STACK_BYTES: usize = 128 << 20;
/// Texts in errors are cut after about this many bytes, so that a status fits into the 8 KiB of headers
/// that gRPC clients accept.
const TEXT_BYTES_MAX: usize = 256;

/// Why a schema was not compiled, or a value was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum Error<T> {
    /// Correct the input.
    #[error(transparent)]
    Refused(T),
    /// Try again later.
    #[error("cannot run a thread for a schema: {0}")]
    Thread(io::Error),
}

/// Why a schema cannot be used, as a sentence for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSchema(String);

/// Why a value is refused. It may name the value's members, but has nothing else of it.
#[derive(Debug, thiserror::Error)]
#[error("{problem}")]
pub struct Violation {
    /// The position of the value among those that were checked.
    pub index: usize,
    /// The JSON pointer of the field; empty for the whole value.
    pub pointer: String,
    /// The keyword that the field breaks, or else `json`, `size` or `work`.
    pub constraint: String,
    pub problem: String,
}

impl Violation {
    fn of_value(index: usize, constraint: &str, problem: String) -> Self {
        Self { index, pointer: String::new(), constraint: constraint.to_owned(), problem }
    }

    fn of_field(index: usize, error: &ValidationError<'_>) -> Self {
        Self {
            index,
            pointer: shortened(error.instance_path().as_str()),
            constraint: error.kind().keyword().trim_start_matches(keywords::PREFIX).to_owned(),
            problem: shortened(&explain::explained(error, "the value")),
        }
    }
}

/// A compiled schema.
pub struct Schema {
    /// `None` only while it is dropped.
    validator: Option<Validator<Metered>>,
    costs: Costs,
    warnings: Vec<String>,
}

impl Schema {
    /// Blocks, for seconds at worst.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn compile(text: &[u8]) -> Result<Self, Error<InvalidSchema>> {
        let compiled = on_large_stack(|| Self::build(text)).map_err(Error::Thread)?;
        compiled.map_err(|problem| Error::Refused(InvalidSchema(problem)))
    }

    fn build(text: &[u8]) -> Result<Self, String> {
        let root = text::parse(text)?;
        let Linked { schema, checks, shape, warnings } =
            link::link(&root, None).or_else(|problem| {
                // A stored schema must outlive an upgrade.
                let targets = level2::targets(text, &root).ok_or(problem)?;
                link::link(&root, Some(targets))
            })?;
        let validator = Some(checks.compile(&schema, shape.indexes_unions)?);
        Ok(Self { validator, costs: shape.costs, warnings })
    }

    /// Sentences for the operator about the parts of the schema that are ignored.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Whether all values are valid; `None` if that takes more than about a millisecond.
    /// [`check`](Self::check) always decides, and names the field.
    pub fn brief_verdict<V: AsRef<[u8]>>(
        &self,
        values: impl IntoIterator<Item = V>,
    ) -> Option<bool> {
        let validator = self.validator.as_ref()?;
        let depth = BRIEF_NESTING / self.costs.chain;
        let is_valid = |value: V| {
            metered::charge_parsing(value.as_ref());
            let document = JsonText::parse(value.as_ref());
            document.is_ok_and(|it| validator.is_valid(MeteredNode::root(&it)))
        };
        let budget = Budget { fuel: BRIEF_FUEL, depth };
        metered::run(self.costs, budget, || values.into_iter().all(is_valid))
    }

    /// Checks the values of one request, which share the fuel. Blocks, for seconds at worst.
    ///
    /// # Errors
    /// The first violation; see [`Error`].
    pub fn check<V: AsRef<[u8]> + Sync>(&self, values: &[V]) -> Result<(), Error<Violation>> {
        let bytes: u64 = values.iter().map(|it| it.as_ref().len() as u64).sum();
        let fuel = FUEL_MAX.min(FUEL + FUEL_PER_BYTE * bytes);
        let checked = on_large_stack(|| self.check_here(values, fuel)).map_err(Error::Thread)?;
        checked.map_err(Error::Refused)
    }

    fn check_here<V: AsRef<[u8]>>(&self, values: &[V], fuel: u64) -> Result<(), Violation> {
        let Some(validator) = &self.validator else { return Ok(()) };
        let (mut index, mut is_invalid) = (0, false);
        let check_all = || {
            for value in values.iter().map(AsRef::as_ref) {
                if value.len() > VALUE_BYTES_MAX {
                    let limit = VALUE_BYTES_MAX >> 20;
                    let problem = format!("values above {limit} MiB cannot be checked");
                    return Err(Violation::of_value(index, "size", problem));
                }
                metered::charge_parsing(value);
                let document = JsonText::parse(value);
                let document =
                    document.map_err(|it| Violation::of_value(index, "json", not_json(&it)))?;
                // Finding the field takes more work than the verdict.
                if !validator.is_valid(MeteredNode::root(&document)) {
                    is_invalid = true;
                    let error = validator.validate(MeteredNode::root(&document)).err();
                    return Err(error.map_or_else(
                        || unexplained(index),
                        |error| Violation::of_field(index, &error),
                    ));
                }
                index += 1;
            }
            Ok(())
        };
        let checked = metered::run(self.costs, Budget { fuel, depth: u32::MAX }, check_all);
        checked.unwrap_or_else(|| {
            let problem =
                "the check takes too much work; write less at once, or simplify the schema";
            Err(match is_invalid {
                true => unexplained(index),
                false => Violation::of_value(index, "work", problem.to_owned()),
            })
        })
    }
}

impl Drop for Schema {
    /// A chain of references is dropped recursively.
    fn drop(&mut self) {
        let validator = self.validator.take();
        let _ = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || drop(validator));
    }
}

fn on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("schema".to_owned()).stack_size(STACK_BYTES);
        builder.spawn_scoped(scope, work)?.join().map_err(|_| io::Error::other("it panicked"))
    })
}

fn unexplained(index: usize) -> Violation {
    let problem = "the value is invalid, and finding the field takes too much work";
    Violation::of_value(index, "work", problem.to_owned())
}

fn not_json(error: &serde_json::Error) -> String {
    match error.to_string() {
        text if text.starts_with("recursion limit") => "it nests more than 127 levels".to_owned(),
        text => format!("it is not JSON: {text}"),
    }
}

/// A problem of a schema, with its place.
fn at(pointer: &str, problem: &str) -> String {
    match pointer {
        "" => problem.to_owned(),
        _ => format!("at {}: {problem}", shortened(pointer)),
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().find(|&(end, _)| TEXT_BYTES_MAX <= end) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}
