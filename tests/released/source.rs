//! Reads Rust source files.

use std::path::{Path, PathBuf};

use quote::ToTokens;
use syn::{Attribute, Item};

/// The files below a directory that have this extension, without tests and examples.
pub(crate) fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in directory.read_dir().into_iter().flatten() {
        let path = entry.expect("an entry").path();
        let stem = path.file_stem().expect("a name").to_string_lossy();
        if stem.ends_with("tests") || stem == "examples" {
            continue;
        }
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|it| it == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

pub(crate) fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The items of a file, without its inline modules, which hold tests.
pub(crate) fn items(path: &Path) -> Vec<Item> {
    let file = syn::parse_file(&read(path));
    let items = file.unwrap_or_else(|error| panic!("{}: {error}", path.display())).items;
    items.into_iter().filter(|item| !matches!(item, Item::Mod(_))).collect()
}

/// The arguments of the attributes with this name, such as the traits of `derive`, without spaces.
pub(crate) fn arguments(attributes: &[Attribute], name: &str) -> Vec<String> {
    let lists = attributes.iter().filter_map(|it| it.meta.require_list().ok());
    let lists = lists.filter(|list| list.path.is_ident(name));
    let texts = lists.map(|list| list.tokens.to_string().replace(' ', ""));
    texts.flat_map(|text| text.split(',').map(str::to_owned).collect::<Vec<_>>()).collect()
}

/// Splits code into identifiers and single other characters, without spaces.
pub(crate) fn words(code: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = rest.find(|it| !is_in_identifier(it)).unwrap_or(rest.len());
        let (word, after) = rest.split_at(length.max(first.len_utf8()));
        words.push(word);
        rest = after.trim_start();
    }
    words
}

pub(crate) fn is_in_identifier(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Code in a form that does not depend on formatting and imports: paths lose their modules, except
/// `v1`, whose messages have the same names as types of the client.
pub(crate) fn show(code: &impl ToTokens) -> String {
    let code = code.to_token_stream().to_string();
    let (words, mut text) = (words(&code), String::new());
    let mut rest = &words[..];
    while let [word, after @ ..] = rest {
        rest = after;
        match after {
            [":", ":", after @ ..] if word.starts_with(char::is_lowercase) && *word != "v1" => {
                rest = after;
            }
            [] | [")" | ">" | "}", ..] if *word == "," => {}
            _ => {
                let is_after_word = text.ends_with(is_in_identifier) || text.ends_with(',');
                if is_after_word && word.starts_with(is_in_identifier) {
                    text.push(' ');
                }
                text += word;
            }
        }
    }
    text
}
