//! The protobuf messages that are declared in Rust, in any crate: the questions that nodes ask each
//! other, their answers, and parts of tokens.
//!
//! A message is known by its name, so it can move to another file. The contents of `bytes` are not described.

use std::path::Path;

use quote::ToTokens;
use syn::punctuated::Punctuated;
use syn::{Attribute, ImplItem, Item, ItemEnum, ItemImpl, ItemStruct, Meta, Token};

use crate::released::listing::Listing;
use crate::released::source;

pub(crate) fn list(root: &Path) -> Listing {
    let mut listing = Listing::default();
    for file in source::files(&root.join("src"), "rs") {
        let text = source::read(&file);
        let is_generated = file.parent().is_some_and(|folder| folder.ends_with("generated"));
        if !is_generated && (text.contains("prost") || text.contains("Question")) {
            add_items(&mut listing, &file, &syn::parse_file(&text).expect("valid Rust").items);
        }
    }
    listing
}

fn add_items(listing: &mut Listing, file: &Path, items: &[Item]) {
    for item in items {
        let (subject, facts) = match item {
            Item::Struct(it) if derives(&it.attrs, "Message") => message(it),
            Item::Enum(it) if derives(&it.attrs, "Oneof") => oneof(it),
            Item::Enum(it) if derives(&it.attrs, "Enumeration") => enumeration(it),
            Item::Impl(it) if is_question(it) => question(it),
            Item::Mod(module) => {
                if let Some((_, items)) = &module.content
                    && source::arguments(&module.attrs, "cfg") != ["test"]
                {
                    add_items(listing, file, items);
                }
                continue;
            }
            other => {
                let code = source::show(other);
                let is_hidden = code.contains("#[prost(") || code.contains("impl Question for");
                assert!(!is_hidden, "{}: declare messages directly in a module", file.display());
                continue;
            }
        };
        let earlier = listing.0.insert(subject.clone(), facts.into_iter().collect());
        assert!(earlier.is_none(), "{}: {subject} is declared twice", file.display());
    }
}

/// A subject and its facts.
type Described = (String, Vec<String>);

fn message(item: &ItemStruct) -> Described {
    let fields = item.fields.iter().map(|it| field(&it.attrs, &it.ident, &it.ty));
    (item.ident.to_string(), fields.chain(["message".to_owned()]).collect())
}

fn oneof(item: &ItemEnum) -> Described {
    let variants = item.variants.iter().map(|it| field(&it.attrs, &it.ident, &it.fields));
    (item.ident.to_string(), variants.collect())
}

fn enumeration(item: &ItemEnum) -> Described {
    let values = item.variants.iter().map(|value| {
        let (_, number) = value.discriminant.as_ref().expect("a number");
        format!("{} = {}", value.ident, source::show(number))
    });
    (item.ident.to_string(), values.collect())
}

fn is_question(item: &ItemImpl) -> bool {
    item.trait_.as_ref().is_some_and(|(_, path, _)| last_name(path) == "Question")
}

fn question(item: &ItemImpl) -> Described {
    let (mut name, mut facts) = (None, vec![format!("asks {}", last_name(&item.self_ty))]);
    for member in &item.items {
        match member {
            ImplItem::Const(it) if it.ident == "NAME" => {
                name = syn::parse2::<syn::LitStr>(it.expr.to_token_stream()).ok();
            }
            ImplItem::Type(it) if it.ident == "Answer" => {
                facts.push(format!("answers {}", last_name(&it.ty)));
            }
            _ => {}
        }
    }
    (format!("question {:?}", name.expect("a literal as NAME").value()), facts)
}

/// Such as `message repeated Row rows = 1`.
fn field(attributes: &[Attribute], name: &impl ToTokens, rust_type: &impl ToTokens) -> String {
    let (name, mut tag, mut words) = (source::show(name), None, Vec::new());
    let parser = Punctuated::<Meta, Token![,]>::parse_terminated;
    let lists = attributes.iter().filter(|it| it.path().is_ident("prost"));
    for argument in lists.flat_map(|it| it.parse_args_with(parser).expect("valid arguments")) {
        let key = last_name(argument.path());
        let value = argument.require_name_value().ok();
        match (key.as_str(), value.map(|it| source::show(&it.value).replace('"', ""))) {
            ("tag" | "tags", value) => tag = value,
            // The value of `bytes` only chooses a Rust type.
            ("bytes", _) | (_, None) => words.push(key),
            (_, Some(value)) => words.push(format!("{key}({value})")),
        }
    }
    words.sort();
    if words.iter().any(|word| word.contains("message")) {
        words.push(last_name(rust_type));
    }
    let tag = tag.unwrap_or_else(|| panic!("the field {name} needs an explicit tag"));
    format!("{} {name} = {tag}", words.join(" "))
}

fn derives(attributes: &[Attribute], name: &str) -> bool {
    source::arguments(attributes, "derive").iter().any(|it| it.rsplit("::").next() == Some(name))
}

/// `Row` for `Vec<pb::Row>`. Code without a name, such as `()`, stays as it is.
fn last_name(code: &impl ToTokens) -> String {
    let code = source::show(code);
    let mut words = source::words(&code).into_iter();
    words.rfind(|word| word.starts_with(source::is_in_identifier)).unwrap_or(&code).to_owned()
}
