//! JSON Schemas of messages, for the OpenAPI document.

use std::collections::BTreeMap;

use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::form::{BASE64_SUFFIX, WellKnown, is_content, is_optional};

/// What every object inherits in JavaScript. Tools written in it crash on a property with such a name,
/// and in TypeScript no object could omit it. So requests are described with the field's name in the
/// protocol file, which they accept too.
const INHERITED_NAMES: [&str; 6] = [
    "hasOwnProperty",
    "isPrototypeOf",
    "propertyIsEnumerable",
    "toLocaleString",
    "toString",
    "valueOf",
];

/// Requests may omit every field, and have no unknown ones. Replies of later versions have more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Request,
    Reply,
}

/// The schemas that others refer to, as `#/components/schemas/NAME`.
#[derive(Default)]
pub struct Schemas(BTreeMap<String, Value>);

impl Schemas {
    /// The schemas by their names.
    pub fn into_named(self) -> BTreeMap<String, Value> {
        self.0
    }

    /// A reference to the schema of a message.
    pub fn reference(&mut self, message: &MessageDescriptor, direction: Direction) -> Value {
        let name = match direction {
            Direction::Request => format!("{}Input", name_of(message.full_name())),
            Direction::Reply => name_of(message.full_name()),
        };
        if !self.0.contains_key(&name) {
            // Ends the recursion of a message that contains itself.
            self.0.insert(name.clone(), Value::Null);
            let schema = self.object(message, direction, &[]);
            self.0.insert(name.clone(), schema);
        }
        reference(&name)
    }

    /// The schema of a message, without the fields whose JSON names are in `omitted`.
    pub fn object(
        &mut self,
        message: &MessageDescriptor,
        direction: Direction,
        omitted: &[&str],
    ) -> Value {
        let (mut properties, mut required) = (Map::new(), Vec::new());
        for field in message.fields().filter(|field| !omitted.contains(&field.json_name())) {
            for (name, schema) in self.properties(&field, direction) {
                let is_renamed =
                    direction == Direction::Request && INHERITED_NAMES.contains(&&*name);
                properties.insert(if is_renamed { field.name().to_owned() } else { name }, schema);
            }
            if !is_optional(&field) && !is_content(&field) {
                required.push(field.json_name().to_owned());
            }
        }
        let mut schema = json!({ "type": "object", "properties": properties });
        match direction {
            Direction::Request => schema["additionalProperties"] = false.into(),
            Direction::Reply if required.is_empty() => {}
            Direction::Reply => schema["required"] = required.into(),
        }
        described(schema, comment(&message.parent_file(), message.path()))
    }

    /// The names and schemas of a field. Keys and values have a second name, for base64.
    pub fn properties(
        &mut self,
        field: &FieldDescriptor,
        direction: Direction,
    ) -> Vec<(String, Value)> {
        let repeated = |item: Value| match field.is_list() {
            true => json!({ "type": "array", "items": item }),
            false => item,
        };
        let (name, text) = (field.json_name().to_owned(), describe_field(field));
        let schema = repeated(self.of_kind(&field.kind(), direction));
        if !is_content(field) {
            return vec![(name, described(schema, text))];
        }
        let instead = format!("Instead of `{name}`, for bytes that are not UTF-8.");
        vec![
            (name.clone(), described(repeated(json!({ "type": "string" })), text)),
            (name + BASE64_SUFFIX, described(schema, instead)),
        ]
    }

    fn of_kind(&mut self, kind: &Kind, direction: Direction) -> Value {
        match kind {
            Kind::Double | Kind::Float => json!({
                "anyOf": [{ "type": "number" }, { "enum": ["NaN", "Infinity", "-Infinity"] }]
            }),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
                json!({ "type": "integer", "format": "int32" })
            }
            Kind::Uint32 | Kind::Fixed32 => {
                json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX })
            }
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
                json!({ "type": "string", "pattern": "^-?[0-9]{1,19}$" })
            }
            Kind::Uint64 | Kind::Fixed64 => json!({ "type": "string", "pattern": "^[0-9]{1,20}$" }),
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::String => json!({ "type": "string" }),
            Kind::Bytes => json!({ "type": "string", "format": "byte" }),
            Kind::Enum(values) => {
                let (name, file) = (name_of(values.full_name()), values.parent_file());
                let names: Vec<_> = values.values().map(|it| it.name().to_owned()).collect();
                let mut text = comment(&file, values.path());
                for value in values.values() {
                    let meaning = comment(&file, value.path());
                    if !meaning.is_empty() {
                        text += &format!("\n- `{}`: {meaning}", value.name());
                    }
                }
                let schema = json!({ "type": "string", "enum": names });
                self.0.insert(name.clone(), described(schema, text.trim().to_owned()));
                reference(&name)
            }
            Kind::Message(entry) if entry.is_map_entry() => {
                let values = self.of_kind(&entry.map_entry_value_field().kind(), direction);
                json!({ "type": "object", "additionalProperties": values })
            }
            Kind::Message(message) => match WellKnown::of(message) {
                Some(WellKnown::Timestamp) => json!({ "type": "string", "format": "date-time" }),
                Some(WellKnown::Duration) => {
                    json!({ "type": "string", "pattern": r"^-?[0-9]{1,12}(\.[0-9]{1,9})?s$" })
                }
                Some(WellKnown::FieldMask) => json!({ "type": "string" }),
                None => self.reference(message, direction),
            },
        }
    }
}

fn name_of(full_name: &str) -> String {
    full_name.trim_start_matches("tombolo.v1.").replace('.', "")
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn described(mut schema: Value, text: String) -> Value {
    if !text.is_empty() {
        schema["description"] = text.into();
    }
    schema
}

fn describe_field(field: &FieldDescriptor) -> String {
    let text = comment(&field.parent_file(), field.path());
    let Some(oneof) = field.containing_oneof().filter(|it| it.fields().len() > 1) else {
        return text;
    };
    let others = oneof.fields().filter(|other| other != field);
    let others: Vec<_> = others.map(|other| format!("`{}`", other.json_name())).collect();
    format!("{text} Excludes {}.", others.join(", ")).trim().to_owned()
}

/// The comment before the definition at `path` of a protocol file, in one line.
pub fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let locations =
        file.file_descriptor_proto().source_code_info.iter().flat_map(|it| &it.location);
    let mut comments = locations.filter(|it| it.path == path).map(|it| it.leading_comments());
    comments.next().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ")
}
