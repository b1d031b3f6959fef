//! Decides whether a value can be embedded in an event as JSON.
//!
//! One value must not make a whole batch unreadable. So a document is embedded only if strict parsers
//! accept it: it is not deep, its members have unique names, its strings are Unicode, and its numbers
//! are within the range of a double.

use std::{collections::HashSet, fmt};

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// Leaves room for the envelope within the 64 levels that some parsers allow.
const DEPTH_MAX: u32 = 48;

/// The text as a document on one line. Unless `is_json`, only objects and arrays count.
pub(super) fn embed(text: &str, is_json: bool) -> Option<Box<RawValue>> {
    if !is_json && !text.trim_start().starts_with(['{', '[']) {
        return None;
    }
    Check { levels: DEPTH_MAX }.deserialize(&mut serde_json::Deserializer::from_str(text)).ok()?;
    // In valid JSON, line breaks occur only between tokens.
    RawValue::from_string(text.replace(['\n', '\r'], " ")).ok()
}

/// Accepts a value with at most `levels` of nesting.
#[derive(Clone, Copy)]
struct Check {
    levels: u32,
}

impl Check {
    fn nested<E: Error>(self) -> Result<Self, E> {
        self.levels
            .checked_sub(1)
            .map(|levels| Self { levels })
            .ok_or_else(|| E::custom("too deep"))
    }
}

impl<'de> DeserializeSeed<'de> for Check {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! accept {
    ($($method:ident($($kind:ty)?)),*) => {$(
        fn $method<E>(self $(, _: $kind)?) -> Result<(), E> {
            Ok(())
        }
    )*};
}

impl<'de> Visitor<'de> for Check {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    accept!(
        visit_unit(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let nested = self.nested::<A::Error>()?;
        while items.next_element_seed(nested)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let (nested, mut names) = (self.nested::<A::Error>()?, HashSet::new());
        while let Some(name) = members.next_key::<String>()? {
            if !names.insert(name) {
                return Err(A::Error::custom("a name is repeated"));
            }
            members.next_value_seed(nested)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_documents_that_strict_parsers_accept_are_embedded() {
        let embedded = |text: &str| embed(text, false).map(|it| it.get().to_owned());
        assert_eq!(embedded("{\"a\":\n[0.10, \"\\n\"]}\n").unwrap(), r#"{"a": [0.10, "\n"]}"#);
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        assert!(embedded(&nested(48)).is_some());
        let unfit =
            ["7", "{", "{} {}", "{},\"op\":1", r#"{"a":1,"a":2}"#, r#"["\ud800"]"#, "[1e400]"];
        for text in unfit.into_iter().chain(["[\"\n\"]", &nested(49), &nested(100_000)]) {
            assert_eq!(embedded(text), None, "{text}");
        }
        assert_eq!(embed("7", true).unwrap().get(), "7");
    }
}
