//! Rewrites the keywords that have no subschemas.

use std::{collections::HashSet, sync::Arc};

use jsonschema::Draft;
use serde_json::Value;

use super::{Keywords, Linker, SUBSCHEMA_SIZE, also, one};
use crate::{
    keywords::{Check, STEP},
    metered::size_of_constant,
    pattern::Pattern,
    shortened,
};

/// A union of fewer constants is tried branch by branch.
const LOOKUP_BRANCHES_MIN: usize = 8;

impl<'a> Linker<'a> {
    pub(super) fn add_assertion(
        &mut self,
        schema: &'a Value,
        (keyword, value): (&'a str, &'a Value),
        out: &mut Keywords,
    ) -> Result<(), String> {
        // The bounds of draft 4. zod 3 also writes them for later drafts.
        let keyword = match keyword {
            "exclusiveMinimum" | "exclusiveMaximum" if value.is_boolean() => return Ok(()),
            "minimum" if schema["exclusiveMinimum"] == true => "exclusiveMinimum",
            "maximum" if schema["exclusiveMaximum"] == true => "exclusiveMaximum",
            "id" | "$schema" | "$dynamicAnchor" | "$recursiveAnchor" => return Ok(()),
            _ => keyword,
        };
        let copy = self.copy(keyword, value)?;
        match (keyword, value) {
            ("pattern", Value::String(text)) => {
                let pattern = self.pattern(schema, text).map_err(|it| self.error(value, &it))?;
                self.checks.add(out, "pattern", Check::Pattern(pattern));
            }
            ("format", Value::String(name)) => match self.enforces_formats {
                Some(false) => {}
                Some(true) if jsonschema::options().is_known_format(Draft::Draft202012, name) => {
                    // Generators also use formats that came after their draft.
                    let own = Some(self.places.draft(schema));
                    let draft = own.filter(|&it| jsonschema::options().is_known_format(it, name));
                    self.delegate("format", copy, draft.unwrap_or(Draft::Draft202012), out)?;
                }
                _ => drop(self.ignored_formats.insert(name)),
            },
            ("multipleOf", _) => self.delegate("multipleOf", copy, Draft::Draft202012, out)?,
            // In that draft, 1.0 is not an integer.
            ("type", _) if self.places.draft(schema) == Draft::Draft4 && has_integer(value) => {
                self.delegate("type", copy, Draft::Draft4, out)?;
            }
            _ => drop(out.insert(keyword.to_owned(), copy)),
        }
        Ok(())
    }

    /// The value of a keyword, if the meta-schema allows it.
    pub(super) fn copy(&mut self, keyword: &'a str, value: &'a Value) -> Result<Value, String> {
        self.grow(2 * size_of_constant(value))?;
        if self.valid.insert((keyword, value))
            && let Err(error) =
                jsonschema::draft202012::meta::validate(&one(keyword, value.clone()))
        {
            let types = "expected object, array, string, number, integer, boolean or null as a \
                         string, or a list of them";
            let problem = shortened(&error.to_string());
            return Err(self.error(value, if keyword == "type" { types } else { &problem }));
        }
        Ok(value.clone())
    }

    pub(super) fn pattern(&mut self, schema: &Value, text: &str) -> Result<Arc<Pattern>, String> {
        let pattern = self.patterns.compile(text, self.places.draft(schema));
        pattern.map_err(|problem| format!("the pattern `{}` {problem}", shortened(text)))
    }

    fn delegate(
        &mut self,
        keyword: &'static str,
        value: Value,
        draft: Draft,
        out: &mut Keywords,
    ) -> Result<(), String> {
        self.grow(SUBSCHEMA_SIZE)?;
        let check = self.checks.delegated(one(keyword, value), draft)?;
        self.checks.add(out, keyword, check);
        Ok(())
    }
}

fn has_integer(types: &Value) -> bool {
    types == "integer" || types.as_array().is_some_and(|it| it.iter().any(|it| it == "integer"))
}

/// Puts an `enum` before a long union of constants, as TypeBox writes them, so that a valid value takes
/// one step instead of one for each branch.
pub(super) fn look_up_constants(out: &mut Keywords) {
    for keyword in ["anyOf", "oneOf"] {
        let Some(Value::Array(branches)) = out.get(keyword) else { continue };
        let constants: Vec<_> = branches.iter().filter_map(constant).collect();
        // Other branches cannot spoil a match of `anyOf`, and find nothing to evaluate in a scalar.
        let decides =
            keyword == "anyOf" || constants.iter().collect::<HashSet<_>>().len() == branches.len();
        if decides && LOOKUP_BRANCHES_MIN <= constants.len() {
            let mut part = one("if", one("enum", constants.into_iter().cloned().collect()));
            part["else"] = one(keyword, out.remove(keyword).unwrap_or_default());
            also(out, part);
        }
    }
}

/// The only value that a branch accepts, if that is obvious.
fn constant(branch: &Value) -> Option<&Value> {
    let value = match branch["enum"].as_array().map(Vec::as_slice) {
        Some([value]) => value,
        _ if branch["type"] == "null" && branch.as_object()?.len() == 1 => {
            return Some(&Value::Null);
        }
        _ => branch.get("const")?,
    };
    let types: &[&str] = match value {
        Value::Null => &["null"],
        Value::String(_) => &["string"],
        _ if value.is_i64() => &["integer", "number"],
        _ => return None,
    };
    let accepts = branch.get(STEP).is_some() || types.iter().any(|&it| branch["type"] == it);
    (accepts && branch.as_object()?.len() == 2).then_some(value)
}
