//! The JSON that commands and nodes print, from the source of the types that are serialized.
//!
//! The names of these types are not part of the interface. So a released document is intact if any
//! of today's types has all its fields.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use syn::{Attribute, Fields, GenericArgument, Item, PathArguments, Type};

use crate::listing::Listing;
use crate::source::{self, arguments};

const FOLDERS: [&str; 5] =
    ["src/commands", "src/tools/bench", "src/util/audit", "src/tools/demo", "src/service"];
/// The demo writes the configuration of its nodes with these.
const NOT_OUTPUT: [&str; 2] = ["src/tools/demo/layout.rs", "src/tools/demo/certificates.rs"];

/// A type that derives `Serialize`.
struct Definition {
    file: PathBuf,
    name: String,
    item: Item,
}

pub(crate) fn list(root: &Path) -> Listing {
    let (mut listing, mut definitions) = (Listing::default(), Vec::new());
    for file in FOLDERS.iter().flat_map(|folder| source::files(&root.join(folder), "rs")) {
        let text = source::read(&file);
        add_literal_names(&mut listing, &text);
        if text.contains("Serialize") && !NOT_OUTPUT.iter().any(|it| file.ends_with(it)) {
            let items = source::items(&file).into_iter();
            definitions.extend(items.filter_map(|item| definition(&file, item)));
        }
    }
    for definition in &definitions {
        let mut walk = Walk { definitions: &definitions, open: Vec::new(), facts: Vec::new() };
        walk.definition(definition, "");
        let file = definition.file.strip_prefix(root).expect("below the root").display();
        let subject = format!("{file} {}", definition.name);
        walk.facts.into_iter().for_each(|fact| listing.add(&subject, fact));
    }
    listing
}

/// The fields of each released document that the most similar one of today lacks.
pub(crate) fn breaks(released: &Listing, current: &Listing) -> Vec<String> {
    let mut matched = Listing::default();
    for (subject, facts) in &released.0 {
        let missing = |other: &&BTreeSet<String>| facts.difference(other).count();
        let same = current.0.get(subject);
        let similar = same.or_else(|| current.0.values().min_by_key(missing));
        matched.0.insert(subject.clone(), similar.cloned().unwrap_or_default());
    }
    released.breaks(&matched)
}

/// Adds the names in calls of `json_list` and `json!`.
fn add_literal_names(listing: &mut Listing, text: &str) {
    for call in text.split("json_list(").skip(1) {
        let name = call.split(',').nth(2).and_then(|it| it.trim().strip_prefix('"'));
        if let Some(name) = name {
            listing.add("names of lists", name.trim_end_matches('"'));
        }
    }
    for object in text.split("json!({").skip(1).filter_map(|it| it.split("})").next()) {
        for (_, key) in object.split("\":").filter_map(|it| it.rsplit_once('"')) {
            listing.add("keys in json!", key);
        }
    }
}

fn definition(file: &Path, item: Item) -> Option<Definition> {
    let (name, attributes) = match &item {
        Item::Struct(it) => (it.ident.to_string(), &it.attrs),
        Item::Enum(it) => (it.ident.to_string(), &it.attrs),
        _ => return None,
    };
    let is_serialized = arguments(attributes, "derive").iter().any(|it| it.ends_with("Serialize"));
    // Only the messages on the demo's own socket have tags.
    let is_output = is_serialized && option(attributes, "tag").is_none();
    is_output.then(|| Definition { file: file.to_owned(), name, item })
}

/// The value of an option of serde; empty if it has none.
fn option(attributes: &[Attribute], name: &str) -> Option<String> {
    arguments(attributes, "serde").iter().find_map(|argument| {
        let (key, value) = argument.split_once('=').unwrap_or((argument, ""));
        (key == name).then(|| value.trim_matches('"').to_owned())
    })
}

/// The JSON name of a field or variant with these attributes, in a type with the `outer` ones.
fn json_name(name: &syn::Ident, attributes: &[Attribute], outer: &[Attribute]) -> String {
    let name = name.to_string().replace("r#", "");
    let rename = |rule: String| match rule.as_str() {
        "camelCase" => {
            let upper = |word: &str| word[..1].to_uppercase() + &word[1..];
            let joined: String = name.split('_').map(upper).collect();
            joined[..1].to_lowercase() + &joined[1..]
        }
        "snake_case" => {
            let mark = |it: char| if it.is_uppercase() { format!("_{it}") } else { it.into() };
            name.chars().map(mark).collect::<String>().trim_start_matches('_').to_lowercase()
        }
        "lowercase" => name.to_lowercase(),
        "UPPERCASE" => name.to_uppercase(),
        _ => panic!("unsupported rename_all = {rule}"),
    };
    let renamed = option(attributes, "rename").or_else(|| option(outer, "rename_all").map(rename));
    renamed.unwrap_or(name)
}

/// Collects the paths of a document, each with the kind of its value.
struct Walk<'a> {
    definitions: &'a [Definition],
    /// The types around the current value.
    open: Vec<&'a Definition>,
    facts: Vec<String>,
}

impl<'a> Walk<'a> {
    fn definition(&mut self, definition: &'a Definition, path: &str) {
        if self.open.iter().any(|it| std::ptr::eq(*it, definition)) {
            return self.facts.push(format!("{path}: recursive"));
        }
        self.open.push(definition);
        match &definition.item {
            Item::Struct(it) => self.fields(&it.fields, &it.attrs, path),
            Item::Enum(it) => {
                for variant in &it.variants {
                    let name = json_name(&variant.ident, &variant.attrs, &it.attrs);
                    let untagged = option(&variant.attrs, "untagged");
                    if matches!(variant.fields, Fields::Unit) {
                        self.facts.push(format!("{path}: \"{name}\""));
                    } else if untagged.or_else(|| option(&it.attrs, "untagged")).is_some() {
                        self.fields(&variant.fields, &variant.attrs, path);
                    } else {
                        self.fields(&variant.fields, &variant.attrs, &format!("{path}.{name}"));
                    }
                }
            }
            _ => {}
        }
        self.open.pop();
    }

    fn fields(&mut self, fields: &Fields, outer: &[Attribute], path: &str) {
        for field in fields {
            let has = |name| option(&field.attrs, name).is_some();
            match &field.ident {
                _ if has("skip") || has("skip_serializing") => {}
                Some(name) if !has("flatten") => {
                    let name = json_name(name, &field.attrs, outer);
                    self.value(&field.ty, &format!("{path}.{name}"));
                }
                Some(_) | None => self.value(&field.ty, path),
            }
        }
    }

    fn value(&mut self, of: &Type, path: &str) {
        let segment = match of {
            Type::Reference(it) => return self.value(&it.elem, path),
            Type::Slice(it) => return self.value(&it.elem, &format!("{path}[]")),
            Type::Array(it) => return self.value(&it.elem, &format!("{path}[]")),
            Type::Path(it) => it.path.segments.last().expect("a name"),
            _ => return self.facts.push(format!("{path}: other")),
        };
        let inner = match &segment.arguments {
            PathArguments::AngleBracketed(it) => it.args.last(),
            PathArguments::None | PathArguments::Parenthesized(_) => None,
        };
        let name = segment.ident.to_string();
        let kind = match (name.as_str(), inner) {
            ("Option" | "Box" | "Cow" | "Arc", Some(GenericArgument::Type(inner))) => {
                return self.value(inner, path);
            }
            ("Vec" | "BTreeSet", Some(GenericArgument::Type(inner))) => {
                return self.value(inner, &format!("{path}[]"));
            }
            ("BTreeMap", Some(GenericArgument::Type(inner))) => {
                return self.value(inner, &format!("{path}.*"));
            }
            ("String" | "str" | "PathBuf" | "SocketAddr", _) => "string",
            ("u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64" | "f32" | "f64", _) => "number",
            ("bool", _) => "bool",
            _ => match self.find(&name) {
                Some(definition) => return self.definition(definition, path),
                None => "other",
            },
        };
        self.facts.push(format!("{path}: {kind}"));
    }

    /// The type with this name whose file is nearest to that of the current type.
    fn find(&self, name: &str) -> Option<&'a Definition> {
        let file = &self.open.last()?.file;
        let shared =
            |it: &&Definition| it.file.iter().zip(file).take_while(|(a, b)| a == b).count();
        self.definitions.iter().filter(|it| it.name == name).max_by_key(shared)
    }
}
