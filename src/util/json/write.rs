//! Writes messages as JSON.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, ReflectMessage as _, Value};
use serde::{Serialize, Serializer, ser::Error as _, ser::SerializeMap as _};

use crate::form::{BASE64_SUFFIX, WellKnown, base64, is_content, is_optional, text_or_base64};

/// A message in its JSON form, with the fields in the order of their numbers.
pub struct Json<'a>(pub &'a DynamicMessage);

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        Styled { message: self.0, style: Style::Api, fields: None }.serialize(out)
    }
}

/// How single values are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Exact, so that it can be read again.
    Api,
    /// Times have whole seconds, and durations no trailing zeros. An unknown value of an enum has the
    /// name of the default, and a number that is not finite is `null`.
    Coarse,
}

/// Like [`Json`], for output that has a released form of its own.
pub struct Styled<'a> {
    pub message: &'a DynamicMessage,
    /// Also applies to nested messages.
    pub style: Style,
    /// Only the fields with these JSON names, which are separated by spaces, in this order. An unknown
    /// name is an error.
    pub fields: Option<&'a str>,
}

impl Serialize for Styled<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self { message, style, fields } = *self;
        let descriptor = message.descriptor();
        if let Some(known) = WellKnown::of(&descriptor) {
            return write_well_known(known, message, style, out);
        }
        let find = |name: &str| {
            let unknown = || S::Error::custom(format!("{} has no field {name}", descriptor.name()));
            descriptor.get_field_by_json_name(name).ok_or_else(unknown)
        };
        let selected =
            fields.map(|names| names.split(' ').map(find).collect::<Result<Vec<_>, _>>());
        let selected = selected.transpose()?;
        let all = selected.is_none().then(|| descriptor.fields());
        let mut object = out.serialize_map(None)?;
        for field in selected.into_iter().flatten().chain(all.into_iter().flatten()) {
            if !message.has_field(&field) && is_optional(&field) {
                continue;
            }
            let (name, value) = (field.json_name(), message.get_field(&field));
            let item = Item { field: &field, value: &value, style };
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
    style: Style,
}

impl Serialize for Item<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self { field, value, style } = *self;
        match value {
            Value::Bool(value) => out.serialize_bool(*value),
            Value::I32(number) => out.serialize_i32(*number),
            Value::U32(number) => out.serialize_u32(*number),
            Value::I64(number) => out.collect_str(number),
            Value::U64(number) => out.collect_str(number),
            Value::F32(number) => write_float(f64::from(*number), style, out),
            Value::F64(number) => write_float(*number, style, out),
            Value::String(text) => out.serialize_str(text),
            Value::Bytes(bytes) => out.serialize_str(&base64(bytes)),
            Value::EnumNumber(number) => {
                let known = field.kind().as_enum().and_then(|values| {
                    let default = || (style == Style::Coarse).then(|| values.default_value());
                    values.get_value(*number).or_else(default)
                });
                match known {
                    Some(value) => out.serialize_str(value.name()),
                    None => out.serialize_i32(*number),
                }
            }
            Value::Message(message) => Styled { message, style, fields: None }.serialize(out),
            Value::List(items) => {
                out.collect_seq(items.iter().map(|value| Item { field, value, style }))
            }
            Value::Map(entries) => {
                let field = &match field.kind() {
                    Kind::Message(entry) => entry.map_entry_value_field(),
                    _ => field.clone(),
                };
                let sorted = BTreeMap::from_iter(entries).into_iter();
                out.collect_map(
                    sorted.map(|(key, value)| (name_of(key), Item { field, value, style })),
                )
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

fn write_float<S: Serializer>(number: f64, style: Style, out: S) -> Result<S::Ok, S::Error> {
    match number {
        _ if style == Style::Coarse => out.serialize_f64(number),
        f64::INFINITY => out.serialize_str("Infinity"),
        f64::NEG_INFINITY => out.serialize_str("-Infinity"),
        _ if number.is_nan() => out.serialize_str("NaN"),
        _ => out.serialize_f64(number),
    }
}

fn write_well_known<S: Serializer>(
    known: WellKnown,
    message: &DynamicMessage,
    style: Style,
    out: S,
) -> Result<S::Ok, S::Error> {
    let first = message.get_field_by_number(1);
    let seconds = first.as_ref().and_then(|it| it.as_i64()).unwrap_or_default();
    let nanos = message.get_field_by_number(2).and_then(|it| it.as_i32()).unwrap_or_default();
    match known {
        WellKnown::Timestamp => {
            let seconds = seconds.max(0).unsigned_abs().min(tombolo_text::TIME_MAX_SECONDS);
            let nanos = nanos.clamp(0, 999_999_999).unsigned_abs();
            let time = SystemTime::UNIX_EPOCH + Duration::new(seconds, nanos);
            out.collect_str(&match nanos % 1_000_000 {
                _ if style == Style::Coarse => humantime::format_rfc3339_seconds(time),
                0 => humantime::format_rfc3339_millis(time),
                _ => humantime::format_rfc3339_nanos(time),
            })
        }
        WellKnown::Duration => {
            let duration = prost_types::Duration { seconds, nanos };
            match Duration::try_from(duration) {
                Ok(duration) if style == Style::Coarse => {
                    out.collect_str(&format_args!("{}s", duration.as_secs_f64()))
                }
                Ok(_) | Err(_) => out.collect_str(&duration),
            }
        }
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
