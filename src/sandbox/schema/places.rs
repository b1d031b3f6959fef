//! Finds the targets of references: in the schema's file, and in the built-in meta-schemas.
//!
//! It also reads what generators write against the specifications: an `$id` that is repeated with its
//! subschema or lies below an unknown keyword, and references with characters that a URI must escape.

use std::collections::HashMap;

use jsonschema::{Draft, Uri, uri};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde_json::Value;

use crate::{
    shape::{Form, applicator, escaped},
    shortened,
};

const URI_BYTES_MAX: usize = 2048;
const NOT_IN_URIS: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}')
    .add(b'[')
    .add(b']');
/// The name of the dynamic anchor that `$recursiveAnchor` defines.
const RECURSIVE: &str = "";

/// The index of a subschema with an `$id`, or of a root.
type ResourceId = usize;

/// The resources with dynamic anchors that were entered on the way to a subschema, outermost first.
pub(crate) type Scope = Vec<ResourceId>;

/// What a part of the file is known to be. A name in a certain subschema hides one in a possible one.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Role {
    Data,
    PossibleSchema,
    Schema,
}

struct Named<'a> {
    value: &'a Value,
    role: Role,
    is_ambiguous: bool,
}

struct Resource<'a> {
    root: &'a Value,
    uri: Uri<String>,
    parent: Option<ResourceId>,
    anchors: HashMap<String, Named<'a>>,
    dynamic_anchors: HashMap<&'a str, &'a Value>,
}

#[derive(Clone, Copy, Default)]
struct Place {
    resource: ResourceId,
    draft: Draft,
}

pub(crate) struct Places<'a> {
    root: &'a Value,
    objects: HashMap<*const Value, Place>,
    resources: Vec<Resource<'a>>,
    by_uri: HashMap<String, Named<'a>>,
}

impl<'a> Places<'a> {
    pub(crate) fn of(root: &'a Value) -> Result<Self, String> {
        let mut places =
            Self { root, objects: HashMap::new(), resources: Vec::new(), by_uri: HashMap::new() };
        places.add_file(root, uri::from_str("").map_err(|it| it.to_string())?);
        Ok(places)
    }

    fn add_file(&mut self, root: &'a Value, base: Uri<String>) {
        let draft = Draft::default().detect(root);
        let id = root.get(draft.id_keyword()).and_then(Value::as_str);
        let uri = id.and_then(|id| joined(&base, split(id).0)).unwrap_or(base);
        let resource = self.add_resource(root, uri, None, Role::Schema);
        self.add(root, Place { resource, draft }, Role::Schema);
    }

    fn add_resource(
        &mut self,
        root: &'a Value,
        uri: Uri<String>,
        parent: Option<ResourceId>,
        role: Role,
    ) -> ResourceId {
        define(&mut self.by_uri, uri.as_str(), root, role);
        let (anchors, dynamic_anchors) = Default::default();
        self.resources.push(Resource { root, uri, parent, anchors, dynamic_anchors });
        self.resources.len() - 1
    }

    fn add(&mut self, value: &'a Value, mut place: Place, role: Role) {
        if let Value::Array(items) = value {
            return items.iter().for_each(|item| self.add(item, place, role));
        }
        let Value::Object(members) = value else { return };
        if role != Role::Data {
            place = self.add_names(value, place, role);
        }
        self.objects.insert(value, place);
        for (keyword, member) in members {
            let is_data = ["const", "enum", "default", "examples"].contains(&&**keyword);
            match (applicator(keyword), member) {
                (Some((Form::Named, _)), Value::Object(named)) => {
                    self.objects.insert(member, place);
                    named.values().for_each(|it| self.add(it, place, role));
                }
                (Some(_), _) => self.add(member, place, role),
                _ if is_data || role == Role::Data => self.add(member, place, Role::Data),
                _ => self.add(member, place, Role::PossibleSchema),
            }
        }
    }

    /// Defines the id and the anchors of a subschema that is written within `outer`.
    fn add_names(&mut self, schema: &'a Value, outer: Place, role: Role) -> Place {
        let (draft, mut resource) = (outer.draft.detect(schema), outer.resource);
        let text = |keyword| schema.get(keyword).and_then(Value::as_str);
        let (id, fragment) = split(text(draft.id_keyword()).unwrap_or_default());
        let is_ignored = draft <= Draft::Draft7 && text("$ref").is_some();
        if !(id.is_empty() || is_ignored || std::ptr::eq(self.resources[resource].root, schema))
            && let Some(uri) = joined(&self.resources[resource].uri, id)
        {
            resource = self.add_resource(schema, uri, Some(resource), role);
        }
        let Resource { root, anchors, dynamic_anchors, .. } = &mut self.resources[resource];
        let names = [Some(fragment), text("$anchor"), text("$dynamicAnchor")];
        for name in names.into_iter().flatten().filter(|it| !it.is_empty()) {
            define(anchors, name, schema, role);
        }
        let is_recursive = schema["$recursiveAnchor"] == true && std::ptr::eq(*root, schema);
        if let Some(name) = text("$dynamicAnchor").or(is_recursive.then_some(RECURSIVE))
            && (role == Role::Schema || !dynamic_anchors.contains_key(name))
        {
            dynamic_anchors.insert(name, schema);
        }
        Place { resource, draft }
    }

    /// The place of a boolean schema does not matter.
    fn place(&self, schema: &Value) -> Place {
        self.objects.get(&std::ptr::from_ref(schema)).copied().unwrap_or_default()
    }

    pub(crate) fn draft(&self, schema: &Value) -> Draft {
        self.place(schema).draft
    }

    /// Adds the resource of `schema` to the scope if it binds a new name. Returns the work that this took.
    pub(crate) fn enter(&self, scope: &mut Scope, schema: &Value) -> usize {
        let resource = self.place(schema).resource;
        if scope.contains(&resource) {
            return scope.len();
        }
        let anchors = &self.resources[resource].dynamic_anchors;
        if anchors.keys().any(|name| self.bound(scope, name).is_none()) {
            scope.push(resource);
        }
        scope.len() * (1 + anchors.len())
    }

    fn bound(&self, scope: &Scope, name: &str) -> Option<&'a Value> {
        scope.iter().find_map(|&it| self.resources[it].dynamic_anchors.get(name).copied())
    }

    /// The target of `$dynamicRef` or `$recursiveRef`, if that of a `$ref` would be `target`.
    pub(crate) fn rebound(&self, scope: &Scope, reference: &str, target: &'a Value) -> &'a Value {
        let name = split(reference).1;
        let anchor = self.resources[self.place(target).resource].dynamic_anchors.get(name);
        let anchor = anchor.filter(|&&it| std::ptr::eq(it, target));
        anchor.and_then(|_| self.bound(scope, name)).unwrap_or(target)
    }

    pub(crate) fn resolve(&mut self, from: &Value, reference: &str) -> Result<&'a Value, String> {
        let target = self.target(self.place(from).resource, reference);
        target.map_err(|problem| format!("the reference `{}` {problem}", shortened(reference)))
    }

    fn target(&mut self, from: ResourceId, reference: &str) -> Result<&'a Value, &'static str> {
        let (address, fragment) = split(reference);
        let resource = if address.is_empty() { from } else { self.resource(from, address)? };
        let Resource { root, anchors, .. } = &self.resources[resource];
        let decoded = percent_decode_str(fragment).decode_utf8_lossy();
        // Generators add an `$id` to a subschema whose pointers begin at the file's root.
        let in_file = || self.root.pointer(&decoded).filter(|_| address.is_empty());
        let target = match root.pointer(&decoded).or_else(in_file) {
            Some(target) => Some(target),
            None => anchors.get(&*decoded).map(Named::get).transpose()?,
        };
        target.filter(|it| it.is_object() || it.is_boolean()).ok_or("leads to no subschema")
    }

    fn resource(&mut self, from: ResourceId, address: &str) -> Result<ResourceId, &'static str> {
        const ELSEWHERE: &str = "leads to another file; a schema can only refer to itself, so copy \
                                 the target into `$defs`";
        let uri = joined(&self.resources[from].uri, address).ok_or("is no valid URI")?;
        let mut around = std::iter::successors(Some(from), |&it| self.resources[it].parent);
        if let Some(resource) = around.find(|&it| self.resources[it].uri == uri) {
            return Ok(resource);
        }
        if let Some(named) = self.by_uri.get(uri.as_str()) {
            return Ok(self.place(named.get()?).resource);
        }
        let built_in = referencing::SPECIFICATIONS.resolver(uri.clone()).lookup("#");
        let root = built_in.map_err(|_| ELSEWHERE)?.contents();
        define(&mut self.by_uri, uri.as_str(), root, Role::Schema);
        self.add_file(root, uri);
        Ok(self.place(root).resource)
    }

    /// The JSON pointer of a part of the file, for an error.
    pub(crate) fn pointer(&self, part: &Value) -> String {
        search(self.root, part).unwrap_or_default()
    }
}

impl<'a> Named<'a> {
    fn get(&self) -> Result<&'a Value, &'static str> {
        if self.is_ambiguous { Err("names several different subschemas") } else { Ok(self.value) }
    }
}

fn define<'a>(names: &mut HashMap<String, Named<'a>>, name: &str, value: &'a Value, role: Role) {
    match names.get_mut(name).filter(|earlier| role <= earlier.role) {
        Some(earlier) => earlier.is_ambiguous |= role == earlier.role && value != earlier.value,
        None => drop(names.insert(name.to_owned(), Named { value, role, is_ambiguous: false })),
    }
}

/// The address and the fragment.
fn split(reference: &str) -> (&str, &str) {
    reference.split_once('#').unwrap_or((reference, ""))
}

fn joined(base: &Uri<String>, address: &str) -> Option<Uri<String>> {
    let address = utf8_percent_encode(address, NOT_IN_URIS).to_string();
    // A URN cannot be a base.
    let uri = uri::resolve_against(&base.borrow(), &address).or_else(|_| uri::from_str(&address));
    uri.ok().filter(|it| it.as_str().len() <= URI_BYTES_MAX)
}

fn search(within: &Value, part: &Value) -> Option<String> {
    match within {
        _ if std::ptr::eq(within, part) => Some(String::new()),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(index, it)| Some(format!("/{index}{}", search(it, part)?))),
        Value::Object(members) => {
            members.iter().find_map(|(name, it)| search(it, part).map(|rest| escaped(name) + &rest))
        }
        _ => None,
    }
}
