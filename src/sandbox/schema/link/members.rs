//! Rewrites `patternProperties` as conditions on the name of each member.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::{Context, Keywords, Linker, also, one};
use crate::keywords::Check;

impl Linker<'_> {
    pub(super) fn rewrite_pattern_properties(
        &mut self,
        schema: &Value,
        context: &Context,
        out: &mut Keywords,
    ) -> Result<(), String> {
        let Some(Value::Object(subschemas)) = out.remove("patternProperties") else {
            return Ok(());
        };
        let result = match context.is_observed {
            true => self.leave_to_validator(schema, subschemas, out),
            false => self.add_conditions(schema, subschemas, out),
        };
        result.map_err(|problem| self.error(&schema["patternProperties"], &problem))
    }

    fn add_conditions(
        &mut self,
        schema: &Value,
        subschemas: Keywords,
        out: &mut Keywords,
    ) -> Result<(), String> {
        let mut patterns = Vec::new();
        for (text, subschema) in subschemas {
            let pattern = self.pattern(schema, &text)?;
            let check = Check::Name(vec![Arc::clone(&pattern)]);
            let mut condition = one("if", self.checks.alone("name", check));
            condition["then"] = subschema;
            also(out, one("additionalProperties", condition));
            patterns.push(pattern);
        }
        match out.remove("additionalProperties") {
            None | Some(Value::Bool(true)) => {}
            Some(Value::Bool(false)) => {
                let names = schema["properties"].as_object().into_iter().flat_map(Map::keys);
                let check = Check::Closed(names.cloned().collect(), patterns);
                self.checks.add(out, "additionalProperties", check);
            }
            Some(others) => {
                let mut condition = one("if", self.checks.alone("name", Check::Name(patterns)));
                condition["else"] = others;
                out.insert("additionalProperties".to_owned(), condition);
            }
        }
        Ok(())
    }

    /// Only the validator's own keyword can mark some of the members as evaluated.
    fn leave_to_validator(
        &mut self,
        schema: &Value,
        subschemas: Keywords,
        out: &mut Keywords,
    ) -> Result<(), String> {
        let mut translated = Map::new();
        for (text, subschema) in subschemas {
            let pattern = self.pattern(schema, &text)?;
            let mut text = pattern.plain_text().map(str::to_owned).ok_or(
                "these patterns cannot look around, because `unevaluatedProperties` depends on them",
            )?;
            // Two patterns can have one translation.
            while translated.contains_key(&text) {
                text.push_str("(?:)");
                self.grow(text.len() as u64)?;
            }
            if self.name_costs.insert(text.clone(), pattern.byte_cost()).is_none() {
                self.grow(pattern.plain_size())?;
            }
            translated.insert(text, subschema);
        }
        out.insert("patternProperties".to_owned(), translated.into());
        Ok(())
    }
}
