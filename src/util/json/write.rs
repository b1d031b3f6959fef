//! Writes messages as JSON.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, ReflectMessage as _, Value};
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use crate::form::{BASE64_SUFFIX, WellKnown, base64, is_content, is_optional, text_or_base64};

/// RFC 3339 ends with the year 9999.
const SECONDS_MAX: i64 = 253_402_300_799;

/// A message in its JSON form, with the fields in the order of their numbers.
pub struct Json<'a>(pub &'a DynamicMessage);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let (message, descriptor) = (self.0, self.0.descriptor());
        if let Some(known) = WellKnown::of(&descriptor) {
            return write_well_known(known, message, out);
        }
        let mut object = out.serialize_map(None)?;
        for field in descriptor.fields() {
            if !message.has_field(&field) && is_optional(&field) {
                continue;
            }
            let (name, value) = (field.json_name(), message.get_field(&field));
            let item = Item { field: &field, value: &value };
            match is_content(&field).then(|| as_text(&value)) {
                Some(Some(Text::One(text))) => object.serialize_entry(name, text)?,
                Some(Some(Text::List(texts))) => object.serialize_entry(name, &texts)?,
                Some(None) => object.serialize_entry(&[name, BASE64_SUFFIX].concat(), &item)?,
                None => object.serialize_entry(name, &item)?,
            }
        }
        object.end()
    }
}

enum Text<'a> {
    One(&'a str),
    List(Vec<&'a str>),
}

/// The bytes of a field as text, if all of them are UTF-8.
fn as_text(value: &Value) -> Option<Text<'_>> {
    fn text(value: &Value) -> Option<&str> {
        text_or_base64(value.as_bytes()?).ok()
    }
    match value.as_list() {
        Some(items) => items.iter().map(text).collect::<Option<_>>().map(Text::List),
        None => text(value).map(Text::One),
    }
}

/// The value of a field, or one of its elements.
struct Item<'a> {
    field: &'a FieldDescriptor,
    value: &'a Value,
}

impl Serialize for Item<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let field = self.field;
        match self.value {
            Value::Bool(value) => out.serialize_bool(*value),
            Value::I32(number) => out.serialize_i32(*number),
            Value::U32(number) => out.serialize_u32(*number),
            Value::I64(number) => out.collect_str(number),
            Value::U64(number) => out.collect_str(number),
            Value::F32(number) => write_float(f64::from(*number), out),
            Value::F64(number) => write_float(*number, out),
            Value::String(text) => out.serialize_str(text),
            Value::Bytes(bytes) => out.serialize_str(&base64(bytes)),
            Value::EnumNumber(number) => {
                match field.kind().as_enum().and_then(|values| values.get_value(*number)) {
                    Some(value) => out.serialize_str(value.name()),
                    None => out.serialize_i32(*number),
                }
            }
            Value::Message(message) => Json(message).serialize(out),
            Value::List(items) => out.collect_seq(items.iter().map(|value| Item { field, value })),
            Value::Map(entries) => {
                let field = &match field.kind() {
                    Kind::Message(entry) => entry.map_entry_value_field(),
                    _ => field.clone(),
                };
                let sorted = BTreeMap::from_iter(entries).into_iter();
                out.collect_map(sorted.map(|(key, value)| (name_of(key), Item { field, value })))
            }
        }
    }
}

fn name_of(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}

fn write_float<S: Serializer>(number: f64, out: S) -> Result<S::Ok, S::Error> {
    match number {
        f64::INFINITY => out.serialize_str("Infinity"),
        f64::NEG_INFINITY => out.serialize_str("-Infinity"),
        _ if number.is_nan() => out.serialize_str("NaN"),
        _ => out.serialize_f64(number),
    }
}

fn write_well_known<S: Serializer>(
    known: WellKnown,
    message: &DynamicMessage,
    out: S,
) -> Result<S::Ok, S::Error> {
    let first = message.get_field_by_number(1);
    let seconds = first.as_ref().and_then(|it| it.as_i64()).unwrap_or_default();
    let nanos = message.get_field_by_number(2).and_then(|it| it.as_i32()).unwrap_or_default();
    match known {
        WellKnown::Timestamp => {
            let seconds = seconds.clamp(0, SECONDS_MAX).unsigned_abs();
            let nanos = nanos.clamp(0, 999_999_999).unsigned_abs();
            let time = SystemTime::UNIX_EPOCH + Duration::new(seconds, nanos);
            out.collect_str(&match nanos % 1_000_000 {
                0 => humantime::format_rfc3339_millis(time),
                _ => humantime::format_rfc3339_nanos(time),
            })
        }
        WellKnown::Duration => out.collect_str(&prost_types::Duration { seconds, nanos }),
        WellKnown::FieldMask => {
            let paths = first.as_ref().and_then(|it| it.as_list()).unwrap_or_default();
            let paths: Vec<_> = paths.iter().filter_map(Value::as_str).map(camel_case).collect();
            out.serialize_str(&paths.join(","))
        }
    }
}

fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let mut result = words.next().unwrap_or_default().to_owned();
    for mut letters in words.map(str::chars) {
        result.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        result.extend(letters);
    }
    result
}
