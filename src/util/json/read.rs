//! Reads JSON into messages, without a tree in between, so that the limits hold from the first byte.

use std::fmt::{self, Display, Formatter};

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, ReflectMessage as _, Value};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use crate::{
    form::{find_field, object_of},
    limits::{has_parts, parts_max, too_many_parts},
    scalar::{
        DEPTH_MAX, assign, check_alternatives, expected, from_number, from_text, mask_paths,
        shortened, too_deep, unknown,
    },
};

/// Why a document was refused.
#[derive(Debug)]
pub struct JsonError {
    /// The field, the problem and its position.
    pub problem: String,
    pub has_too_many_parts: bool,
}

impl Display for JsonError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)
    }
}

impl From<JsonError> for String {
    fn from(error: JsonError) -> Self {
        error.problem
    }
}

/// Adds the fields of a JSON object to `message`.
///
/// # Errors
/// If the document is invalid or too large. `message` may then have some of the fields.
pub fn merge(message: &mut DynamicMessage, json: &[u8]) -> Result<(), JsonError> {
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    let mut input = serde_json::Deserializer::from_slice(json);
    let mut state = State { parts_max: parts_max(&message.descriptor()), ..State::default() };
    let result = Reader { state: &mut state, message, place: Place::Root }.deserialize(&mut input);
    result.and_then(|()| input.end()).map_err(|error| JsonError {
        problem: match state.path.is_empty() {
            _ if !error.is_data() => format!("the body is not JSON: {error}"),
            true => error.to_string(),
            false => format!("`{}`: {error}", state.path.trim_start_matches('.')),
        },
        has_too_many_parts: state.parts_max < state.parts,
    })
}

#[derive(Default)]
struct State {
    /// Of the value that is being read, as in `.writes[2].key`. An error leaves it as it is.
    path: String,
    depth: usize,
    parts: usize,
    parts_max: usize,
}

impl State {
    fn count<E: Error>(&mut self, parts: usize) -> Result<(), E> {
        self.parts += parts;
        if self.parts_max < self.parts {
            return Err(E::custom(too_many_parts(self.parts_max)));
        }
        Ok(())
    }
}

/// What the next JSON value is for a message.
#[derive(Clone, Copy)]
enum Place<'a> {
    /// The message itself.
    Root,
    /// A field; with `true`, its name says that it is in base64.
    Field(&'a FieldDescriptor, bool),
    /// An element of a repeated field.
    Element(&'a FieldDescriptor, bool),
}

/// Reads one JSON value into its place in `message`.
struct Reader<'a> {
    state: &'a mut State,
    message: &'a mut DynamicMessage,
    place: Place<'a>,
}

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        let is_part = match self.place {
            Place::Root => false,
            Place::Field(field, _) => !field.is_list() && !field.is_map() && has_parts(field),
            Place::Element(..) => true,
        };
        self.state.count::<D::Error>(is_part.into())?;
        input.deserialize_any(self)
    }
}

impl<'a> Reader<'a> {
    /// The error for a value of the wrong type.
    fn mismatch<E: Error>(&self) -> E {
        E::custom(match self.place {
            Place::Root => "expected a JSON object".to_owned(),
            Place::Field(field, _) if field.is_list() => "expected a list".to_owned(),
            Place::Field(field, _) if field.is_map() => "expected an object".to_owned(),
            Place::Field(field, _) | Place::Element(field, _) => expected(&field.kind()),
        })
    }

    /// The field, if this is the place of a single value.
    fn single<E: Error>(&self) -> Result<(&'a FieldDescriptor, bool), E> {
        match self.place {
            Place::Field(field, _) if field.is_list() || field.is_map() => Err(self.mismatch()),
            Place::Field(field, is_base64) | Place::Element(field, is_base64) => {
                Ok((field, is_base64))
            }
            Place::Root => Err(self.mismatch()),
        }
    }

    fn number<E: Error>(self, number: impl Display) -> Result<(), E> {
        let (field, _) = self.single()?;
        let value = from_number(field, number);
        value.and_then(|value| assign(self.message, field, value)).map_err(E::custom)
    }
}

impl<'de> Visitor<'de> for Reader<'_> {
    type Value = ();

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        match self.place {
            Place::Field(..) => Ok(()),
            Place::Root | Place::Element(..) => Err(self.mismatch()),
        }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        let (field, _) = self.single()?;
        if field.kind() != Kind::Bool {
            return Err(self.mismatch());
        }
        assign(self.message, field, Value::Bool(value)).map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.number(number)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.number(number)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        /// Larger integers may have been rounded.
        const EXACT_MAX: f64 = 9_007_199_254_740_991.0;
        let (field, _) = self.single()?;
        if EXACT_MAX < number.abs() && !matches!(field.kind(), Kind::Double | Kind::Float) {
            return Err(self.mismatch());
        }
        self.number(number)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let (field, is_base64) = self.single()?;
        // A body can repeat a mask.
        self.state.count::<E>(mask_paths(field, text))?;
        let value = from_text(field, is_base64, text);
        value.and_then(|value| assign(self.message, field, value)).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let place = match self.place {
            Place::Field(field, is_base64) if field.is_list() => Place::Element(field, is_base64),
            _ => return Err(self.mismatch()),
        };
        let (Self { state, message, .. }, mut index) = (self, 0);
        let length = state.path.len();
        loop {
            state.path += &format!("[{index}]");
            let item = items.next_element_seed(Reader { state, message, place })?;
            state.path.truncate(length);
            match item {
                Some(()) => index += 1,
                None => return Ok(()),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<(), A::Error> {
        let field = match self.place {
            Place::Root => return read_fields(self.state, self.message, entries),
            Place::Field(field, _) if field.is_map() => {
                return read_entries(self.state, self.message, field, entries);
            }
            Place::Field(..) | Place::Element(..) => self.single()?.0,
        };
        let Some(descriptor) = object_of(&field.kind()).cloned() else {
            return Err(self.mismatch());
        };
        check_alternatives(self.message, field).map_err(Error::custom)?;
        let mut nested = DynamicMessage::new(descriptor);
        read_fields(self.state, &mut nested, entries)?;
        assign(self.message, field, Value::Message(nested)).map_err(Error::custom)
    }
}

fn read_fields<'de, A: MapAccess<'de>>(
    state: &mut State,
    message: &mut DynamicMessage,
    mut entries: A,
) -> Result<(), A::Error> {
    state.depth += 1;
    if DEPTH_MAX < state.depth {
        state.path.clear();
        return Err(Error::custom(too_deep()));
    }
    let (descriptor, length) = (message.descriptor(), state.path.len());
    while let Some(name) = entries.next_key::<String>()? {
        state.path.push('.');
        state.path += &shortened(&name);
        let found = find_field(&descriptor, &name);
        let (field, is_base64) = found.ok_or_else(|| Error::custom(unknown(&descriptor)))?;
        let place = Place::Field(&field, is_base64);
        entries.next_value_seed(Reader { state, message, place })?;
        state.path.truncate(length);
    }
    state.depth -= 1;
    Ok(())
}

/// Reads the entries of a map field. Each is a message with a key and a value.
fn read_entries<'de, A: MapAccess<'de>>(
    state: &mut State,
    message: &mut DynamicMessage,
    field: &FieldDescriptor,
    mut entries: A,
) -> Result<(), A::Error> {
    let Kind::Message(descriptor) = field.kind() else { return Ok(()) };
    let (keys, values) = (descriptor.map_entry_key_field(), descriptor.map_entry_value_field());
    while let Some(name) = entries.next_key::<String>()? {
        let key = from_text(&keys, false, &name).map_err(Error::custom)?.into_map_key();
        let mut entry = DynamicMessage::new(descriptor.clone());
        let place = Place::Element(&values, false);
        entries.next_value_seed(Reader { state, message: &mut entry, place })?;
        if let (Some(key), Some(map)) = (key, message.get_field_mut(field).as_map_mut())
            && map.insert(key, entry.get_field(&values).into_owned()).is_some()
        {
            return Err(Error::custom(format!("it has the name `{}` twice", shortened(&name))));
        }
    }
    Ok(())
}
