//! Writes encoded messages as JSON, without decoding them first.

use std::{
    collections::BTreeMap,
    sync::{LazyLock, OnceLock},
    time::{Duration, SystemTime},
};

use prost::{Message as _, encoding::WireType};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::{
    Serialize, Serializer,
    ser::{Error, SerializeMap as _},
};
use smallvec::SmallVec;

use crate::{
    form::{BASE64_SUFFIX, WellKnown, base64, is_content, is_optional},
    wire::{Raw, values},
};

/// How single values are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Exact, so that it can be read again.
    Api,
    /// Times have whole seconds, and durations no trailing zeros. An unknown value of an enum has the
    /// name of the default, and a number that is not finite is `null`.
    Coarse,
}

/// An encoded message of the public API in its JSON form.
pub struct Json<'a> {
    pub descriptor: &'a MessageDescriptor,
    pub message: &'a [u8],
    /// Also applies to nested messages.
    pub style: Style,
    /// Only the fields with these JSON names, which are separated by spaces, in this order. An unknown
    /// name is an error.
    pub fields: Option<&'a str>,
}

impl<'a> Json<'a> {
    /// The exact form, with all fields in the order of their numbers.
    pub fn new(descriptor: &'a MessageDescriptor, message: &'a [u8]) -> Self {
        Self { descriptor, message, style: Style::Api, fields: None }
    }
}

impl Serialize for Json<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let name = self.descriptor.full_name();
        let layout = Layout::of(self.descriptor)
            .ok_or_else(|| Error::custom(format!("{name} is not in the public API")))?;
        let Some(names) = self.fields else { return layout.write(self.message, self.style, out) };
        let find = |wanted: &str| {
            let field = layout.fields().iter().find(|field| field.name == wanted);
            field.ok_or_else(|| {
                Error::custom(format!("{} has no field {wanted}", self.descriptor.name()))
            })
        };
        let fields = names.split(' ').map(find).collect::<Result<Vec<_>, _>>()?;
        write_object(fields, self.message, self.style, out)
    }
}

/// What is known of a message's type. Asking its descriptors for each value would take most of the time.
struct Layout {
    descriptor: MessageDescriptor,
    known: Option<WellKnown>,
    fields: OnceLock<Vec<Field>>,
}

struct Field {
    number: u32,
    name: String,
    /// Only for keys and values, which are text if they are UTF-8.
    base64_name: Option<String>,
    is_optional: bool,
    is_list: bool,
    is_map: bool,
    kind: Kind,
    /// That of a message, or of a map's entry.
    layout: Option<&'static Layout>,
}

impl Layout {
    fn of(message: &MessageDescriptor) -> Option<&'static Self> {
        static ALL: LazyLock<BTreeMap<String, Layout>> = LazyLock::new(|| {
            let layout = |descriptor: MessageDescriptor| {
                let known = WellKnown::of(&descriptor);
                let name = descriptor.full_name().to_owned();
                (name, Layout { descriptor, known, fields: OnceLock::new() })
            };
            crate::descriptors().all_messages().map(layout).collect()
        });
        ALL.get(message.full_name())
    }

    fn fields(&self) -> &[Field] {
        let field = |field: FieldDescriptor| Field {
            number: field.number(),
            name: field.json_name().to_owned(),
            base64_name: is_content(&field).then(|| [field.json_name(), BASE64_SUFFIX].concat()),
            is_optional: is_optional(&field),
            is_list: field.is_list(),
            is_map: field.is_map(),
            kind: field.kind(),
            layout: field.kind().as_message().and_then(Self::of),
        };
        self.fields.get_or_init(|| self.descriptor.fields().map(field).collect())
    }

    fn write<S: Serializer>(
        &self,
        message: &[u8],
        style: Style,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        match self.known {
            Some(known) => write_well_known(known, message, style, out),
            None => write_object(self.fields(), message, style, out),
        }
    }
}

fn malformed<E: Error>() -> E {
    E::custom("the message is malformed")
}

fn text_of<E: Error>(bytes: &[u8]) -> Result<&str, E> {
    str::from_utf8(bytes).map_err(|_| malformed())
}

type Values<'a> = SmallVec<[(u32, Raw<'a>); 8]>;

fn values_in<E: Error>(message: &[u8]) -> Result<Values<'_>, E> {
    values(message).collect::<Option<_>>().ok_or_else(malformed)
}

fn write_object<'a, S: Serializer>(
    fields: impl IntoIterator<Item = &'a Field>,
    message: &[u8],
    style: Style,
    out: S,
) -> Result<S::Ok, S::Error> {
    let values = values_in(message)?;
    let mut object = out.serialize_map(None)?;
    for field in fields {
        let last = field.values(&values).next_back();
        if last.is_none() && field.is_optional {
            continue;
        }
        let as_text = |raw: Raw<'_>| -> bool { str::from_utf8(raw.bytes()).is_ok() };
        let name = &field.name;
        if field.is_map {
            object.serialize_entry(name, &field.entries(&values, style)?)?;
        } else if field.is_list {
            let items = field.items(&values, style)?;
            match &field.base64_name {
                Some(_) if field.values(&values).all(as_text) => {
                    let texts = items.iter().map(|item| text_of(item.raw.bytes()));
                    object.serialize_entry(name, &texts.collect::<Result<Vec<_>, _>>()?)?;
                }
                other => object.serialize_entry(other.as_ref().unwrap_or(name), &items[..])?,
            }
        } else {
            let raw = last.unwrap_or_default();
            match field.base64_name.as_ref().map(|other| (other, str::from_utf8(raw.bytes()))) {
                Some((_, Ok(text))) => object.serialize_entry(name, text)?,
                Some((other, Err(_))) => {
                    object.serialize_entry(other, &Item { field, raw, style })?
                }
                None => object.serialize_entry(name, &Item { field, raw, style })?,
            }
        }
    }
    object.end()
}

impl Field {
    fn values<'a>(&self, all: &Values<'a>) -> impl DoubleEndedIterator<Item = Raw<'a>> {
        all.iter().filter(|(number, _)| *number == self.number).map(|(_, raw)| *raw)
    }

    /// The elements of a list, in which numbers may be packed.
    fn items<'a, E: Error>(
        &'a self,
        all: &Values<'a>,
        style: Style,
    ) -> Result<SmallVec<[Item<'a>; 2]>, E> {
        let kind = self.kind.wire_type();
        let mut items = SmallVec::new();
        for raw in self.values(all) {
            let Some(mut packed) = raw.bytes.filter(|_| kind != WireType::LengthDelimited) else {
                items.push(Item { field: self, raw, style });
                continue;
            };
            while !packed.is_empty() {
                let raw = Raw::read(kind, &mut packed).ok_or_else(malformed)?;
                items.push(Item { field: self, raw, style });
            }
        }
        Ok(items)
    }

    /// The entries of a map, in the order of their keys.
    fn entries<'a, E: Error>(
        &self,
        all: &Values<'a>,
        style: Style,
    ) -> Result<BTreeMap<Scalar<'a>, Item<'a>>, E> {
        let Some([key, field]) = self.layout.map(Layout::fields) else { return Err(malformed()) };
        let entry = |entry: Raw<'a>| {
            let values = values_in(entry.bytes())?;
            let [name, raw] =
                [key, field].map(|part| part.values(&values).next_back().unwrap_or_default());
            Ok((Scalar::of(&key.kind, name)?, Item { field, raw, style }))
        };
        self.values(all).map(entry).collect()
    }
}

/// A value of a type that a map's keys can have.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Scalar<'a> {
    Bool(bool),
    Short(i64),
    /// JSON has it as a string, because many readers would round it.
    Long(i128),
    Text(&'a str),
}

impl<'a> Scalar<'a> {
    #[expect(clippy::cast_possible_truncation, reason = "protobuf defines it so")]
    fn of<E: Error>(kind: &Kind, raw: Raw<'a>) -> Result<Self, E> {
        let number = raw.number;
        let zigzag = (number >> 1).cast_signed() ^ -(number & 1).cast_signed();
        Ok(match kind {
            Kind::Bool => Self::Bool(number != 0),
            Kind::Int32 | Kind::Sfixed32 | Kind::Enum(_) => Self::Short((number as i32).into()),
            Kind::Uint32 | Kind::Fixed32 => Self::Short((number as u32).into()),
            Kind::Sint32 => Self::Short(zigzag),
            Kind::Int64 | Kind::Sfixed64 => Self::Long(number.cast_signed().into()),
            Kind::Uint64 | Kind::Fixed64 => Self::Long(number.into()),
            Kind::Sint64 => Self::Long(zigzag.into()),
            Kind::String => Self::Text(text_of(raw.bytes())?),
            Kind::Float | Kind::Double | Kind::Bytes | Kind::Message(_) => return Err(malformed()),
        })
    }
}

impl Serialize for Scalar<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match *self {
            Self::Bool(value) => out.serialize_bool(value),
            Self::Short(number) => out.serialize_i64(number),
            Self::Long(number) => out.collect_str(&number),
            Self::Text(text) => out.serialize_str(text),
        }
    }
}

/// The value of a field, or one of its elements.
struct Item<'a> {
    field: &'a Field,
    raw: Raw<'a>,
    style: Style,
}

impl Serialize for Item<'_> {
    #[expect(clippy::cast_possible_truncation, reason = "these types have 32 bits")]
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self { field, raw, style } = *self;
        match (&field.kind, field.layout) {
            (_, Some(layout)) => layout.write(raw.bytes(), style, out),
            (Kind::Bytes, _) => out.serialize_str(&base64(raw.bytes())),
            (Kind::Float, _) => write_float(f32::from_bits(raw.number as u32).into(), style, out),
            (Kind::Double, _) => write_float(f64::from_bits(raw.number), style, out),
            (Kind::Enum(values), _) => {
                let default = || (style == Style::Coarse).then(|| values.default_value());
                match values.get_value(raw.number as i32).or_else(default) {
                    Some(value) => out.serialize_str(value.name()),
                    None => out.serialize_i32(raw.number as i32),
                }
            }
            (kind, None) => Scalar::of(kind, raw)?.serialize(out),
        }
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
    message: &[u8],
    style: Style,
    out: S,
) -> Result<S::Ok, S::Error> {
    match known {
        WellKnown::Timestamp => {
            let prost_types::Timestamp { seconds, nanos } =
                prost_types::Timestamp::decode(message).map_err(|_| malformed())?;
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
            let duration = prost_types::Duration::decode(message).map_err(|_| malformed())?;
            match Duration::try_from(duration) {
                Ok(duration) if style == Style::Coarse => {
                    out.collect_str(&format_args!("{}s", duration.as_secs_f64()))
                }
                Ok(_) | Err(_) => out.collect_str(&duration),
            }
        }
        WellKnown::FieldMask => {
            let mask = prost_types::FieldMask::decode(message).map_err(|_| malformed())?;
            let paths: Vec<_> = mask.paths.iter().map(|path| camel_case(path)).collect();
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
