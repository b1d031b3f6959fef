//! The public API of the client library, from its source.
//!
//! The protobuf messages that it re-exports follow from their descriptors (`proto`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use syn::{Attribute, Fields, FnArg, ImplItem, Item, Signature, TraitItem, UseTree, Visibility};

use crate::released::listing::{Listing, NEEDS};
use crate::released::source::{self, arguments, is_in_identifier, show, words};

/// The subject whose facts are the names that the crate exports.
const CRATE: &str = "tombolo_client";
/// The beginning of the fact that an alias has.
const ALIAS: &str = "alias of ";
/// The beginning of the fact that a type has no other fields or variants, so that its users can
/// match it without `..` or `_`.
const ONLY: &str = "only ";

pub(crate) fn list(root: &Path) -> Listing {
    let mut api = Api::default();
    for item in source::items(&root.join("src/client/lib.rs")) {
        match &item {
            Item::Use(it) if is_public(&it.vis) => api.export(&it.tree),
            Item::Type(it) if is_public(&it.vis) => api.listing.add(CRATE, it.ident.to_string()),
            _ => {}
        }
    }
    // The client re-exports the settings of TLS. Up to release 0.3, they were in `src/net`.
    let files = ["src/client", "src/util/net", "src/net"]
        .map(|folder| source::files(&root.join(folder), "rs"));
    let items: Vec<Item> = files.iter().flatten().flat_map(|it| source::items(it)).collect();
    for item in &items {
        match item {
            Item::Struct(syn::ItemStruct { ident, vis, .. })
            | Item::Enum(syn::ItemEnum { ident, vis, .. })
                if is_public(vis) && !api.exports(&ident.to_string()) =>
            {
                api.internal.insert(ident.to_string());
            }
            Item::Macro(syn::ItemMacro { ident: Some(name), mac, .. }) => {
                api.macros.insert(name.to_string(), mac.tokens.to_string());
            }
            _ => {}
        }
    }
    items.iter().for_each(|item| api.add_item(item));
    api.finish()
}

/// The changes since a release that are not additions. An alias counts as the type that it names.
pub(crate) fn breaks(released: &Listing, current: &Listing) -> Vec<String> {
    let target = |name: &str| current.0.get(name)?.iter().find_map(|it| it.strip_prefix(ALIAS));
    let rename = |text: &str| -> String {
        let rename_word = |piece: &str| {
            let word = piece.trim_end_matches(|it| !is_in_identifier(it));
            format!("{}{}", target(word).unwrap_or(word), &piece[word.len()..])
        };
        text.split_inclusive(|it| !is_in_identifier(it)).map(rename_word).collect()
    };
    let mut renamed = Listing::default();
    for (subject, facts) in &released.0 {
        for fact in facts {
            match subject == CRATE || fact.starts_with(ALIAS) {
                true => renamed.add(subject, fact),
                false => renamed.add(&rename(subject), rename(fact)),
            }
        }
    }
    renamed.breaks(current)
}

/// The types of `current` that none of the `releases` has, and that could never grow.
pub(crate) fn closed_new_types(releases: &[Listing], current: &Listing) -> Vec<String> {
    let is_new = |name: &&String| releases.iter().all(|it| !it.0[CRATE].contains(*name));
    let is_closed = |name: &&String| current.0[*name].iter().any(|it| it.starts_with(ONLY));
    current.0.keys().filter(is_new).filter(is_closed).cloned().collect()
}

#[derive(Default)]
struct Api {
    listing: Listing,
    /// Public types that the client does not export, so that its users cannot name them.
    internal: BTreeSet<String>,
    /// The bodies of macros, as text, because they are no valid Rust.
    macros: BTreeMap<String, String>,
}

impl Api {
    fn export(&mut self, tree: &UseTree) {
        match tree {
            UseTree::Path(path) => self.export(&path.tree),
            UseTree::Group(group) => group.items.iter().for_each(|it| self.export(it)),
            UseTree::Name(name) => self.listing.add(CRATE, name.ident.to_string()),
            UseTree::Rename(it) => {
                self.listing.add(CRATE, it.rename.to_string());
                if self.exports(&it.ident.to_string()) {
                    self.listing.add(&it.rename.to_string(), format!("{ALIAS}{}", it.ident));
                }
            }
            UseTree::Glob(_) => panic!("lib.rs has to name what it exports"),
        }
    }

    fn exports(&self, name: &str) -> bool {
        self.listing.0.get(CRATE).is_some_and(|names| names.contains(name))
    }

    /// Adds a fact, if users can name its subject and the types in it.
    fn add(&mut self, subject: &impl ToString, fact: String) {
        let subject = subject.to_string();
        let is_internal = words(&fact).iter().any(|word| self.internal.contains(*word));
        if self.exports(&subject) && (!is_internal || fact.contains("v1::")) {
            self.listing.add(&subject, fact);
        }
    }

    fn add_item(&mut self, item: &Item) {
        match item {
            Item::Struct(it) if is_public(&it.vis) => {
                self.add_type(&it.ident, &it.attrs, format!("struct{}", show(&it.generics)));
                self.add_fields(it);
            }
            Item::Enum(it) if is_public(&it.vis) => {
                self.add_type(&it.ident, &it.attrs, format!("enum{}", show(&it.generics)));
                self.add_variants(it);
            }
            Item::Type(it) if is_public(&it.vis) => match show(&it.ty) {
                target if self.exports(&target) && it.generics.params.is_empty() => {
                    self.add(&it.ident, format!("{ALIAS}{target}"));
                }
                target => self.add(&it.ident, format!("type{}={target}", show(&it.generics))),
            },
            Item::Trait(it) if is_public(&it.vis) => {
                for item in &it.items {
                    let TraitItem::Fn(method) = item else { continue };
                    self.add(&it.ident, signature(&method.sig));
                    if method.default.is_none() {
                        self.add(&it.ident, format!("{NEEDS}{}", method.sig.ident));
                    }
                }
            }
            Item::Fn(it) if is_public(&it.vis) => self.add(&it.sig.ident, signature(&it.sig)),
            Item::Const(it) if is_public(&it.vis) => self.add(&it.ident, show(&it.ty)),
            Item::Impl(it) => self.add_impl(it),
            Item::Macro(it) if it.ident.is_none() => self.add_expansion(&it.mac),
            _ => {}
        }
    }

    fn add_type(&mut self, name: &syn::Ident, attributes: &[Attribute], kind: String) {
        self.add(name, kind);
        for derived in arguments(attributes, "derive") {
            self.add(name, format!("impl {}", derived.rsplit(':').next().unwrap_or_default()));
        }
    }

    fn add_fields(&mut self, item: &syn::ItemStruct) {
        let mut names = Vec::new();
        for (index, field) in item.fields.iter().enumerate().filter(|(_, it)| is_public(&it.vis)) {
            let name = field.ident.as_ref().map_or_else(|| index.to_string(), ToString::to_string);
            self.add(&item.ident, format!("{name}: {}", show(&field.ty)));
            names.push(name);
        }
        if names.len() == item.fields.len() && is_exhaustive(&item.attrs) {
            names.sort();
            self.add(&item.ident, "has literals".to_owned());
            self.add(&item.ident, format!("{ONLY}{}", names.join(" ")));
        }
    }

    fn add_variants(&mut self, item: &syn::ItemEnum) {
        for variant in &item.variants {
            let field = |field: &syn::Field| match &field.ident {
                Some(name) => format!("{name}: {}", show(&field.ty)),
                None => show(&field.ty),
            };
            let (name, fields) = (&variant.ident, variant.fields.iter().map(field));
            let fields: Vec<String> = fields.collect();
            let facts = match variant.fields {
                Fields::Unit => vec![name.to_string()],
                Fields::Named(_) if !is_exhaustive(&variant.attrs) => {
                    fields.iter().map(|field| format!("{name}{{{field}, ..}}")).collect()
                }
                Fields::Named(_) => vec![format!("{name}{{{}}}", fields.join(", "))],
                Fields::Unnamed(_) => vec![format!("{name}({})", fields.join(", "))],
            };
            facts.into_iter().for_each(|fact| self.add(&item.ident, fact));
        }
        if is_exhaustive(&item.attrs) {
            self.add(&item.ident, format!("{ONLY}{} variants", item.variants.len()));
        }
    }

    fn add_impl(&mut self, item: &syn::ItemImpl) {
        let own = show(&item.self_ty);
        let name = words(&own)[0];
        let Some((_, implemented, _)) = &item.trait_ else {
            for member in &item.items {
                match member {
                    ImplItem::Fn(it) if is_public(&it.vis) => self.add(&name, signature(&it.sig)),
                    ImplItem::Const(it) if is_public(&it.vis) => {
                        self.add(&name, format!("const {}: {}", it.ident, show(&it.ty)));
                    }
                    _ => {}
                }
            }
            return;
        };
        let mut fact = format!("impl {}", show(implemented));
        let mut subject = name.to_owned();
        if !self.exports(name) {
            // As in `impl From<Dot> for v1::Dot`.
            let exported = words(&fact).into_iter().find(|word| self.exports(word));
            subject = exported.unwrap_or_default().to_owned();
            fact += &format!(" for {own}");
        }
        for member in &item.items {
            if let ImplItem::Type(it) = member {
                fact += &format!(", {} = {}", it.ident, show(&it.ty));
            }
        }
        self.add(&subject, fact);
    }

    /// Adds what a macro implements for each type of a list: public methods, or a public trait.
    fn add_expansion(&mut self, call: &syn::Macro) {
        let Some(body) = self.macros.get(&show(&call.path)) else { return };
        let body = body.split_whitespace().collect::<Vec<_>>().join(" ");
        let method = |text: &str| {
            let head =
                text.split('{').next()?.replace("$crate", "crate").replace("$ crate", "crate");
            syn::parse_str::<Signature>(&format!("fn {head}")).ok()
        };
        let methods: Vec<Signature> = body.split("pub fn ").skip(1).filter_map(method).collect();
        let implemented = body.split("impl ").nth(1).and_then(|it| it.split_once(" for "));
        for argument in show(&call.tokens).split([',', ';']).map(str::trim) {
            methods.iter().for_each(|method| self.add(&argument, signature(method)));
            if let Some((name, _)) = implemented {
                self.add(&name, format!("impl {name} for {argument}"));
            }
        }
    }

    /// Structs with a default may gain fields: `docs/reference/compatibility.md`.
    fn finish(mut self) -> Listing {
        for facts in self.listing.0.values_mut() {
            if facts.contains("has literals") && facts.contains("impl Default") {
                facts.retain(|fact| !fact.starts_with(ONLY));
            }
        }
        self.listing
    }
}

/// A signature without the names of its parameters.
fn signature(signature: &Signature) -> String {
    let input = |input: &FnArg| match input {
        FnArg::Receiver(receiver) => show(&receiver.ty),
        FnArg::Typed(parameter) => show(&parameter.ty),
    };
    let inputs: Vec<String> = signature.inputs.iter().map(input).collect();
    let Signature { asyncness, ident, generics, output, .. } = signature;
    let kind = if asyncness.is_some() { "async fn" } else { "fn" };
    let (bounds, inputs) = (show(&generics.where_clause), inputs.join(", "));
    let text = format!("{kind} {ident}{}({inputs}){} {bounds}", show(generics), show(output));
    text.trim_end().to_owned()
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn is_exhaustive(attributes: &[Attribute]) -> bool {
    !attributes.iter().any(|it| it.path().is_ident("non_exhaustive"))
}
