//! JSON text whose every access costs fuel.
//!
//! The validator cannot be cancelled, and its accessors cannot fail. So the meter belongs to the
//! thread, and ends a check by unwinding to [`run`]. That is no panic: no hook runs, and the validator
//! holds no lock during an access.

use std::{
    borrow::Cow,
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

use jsonschema::{
    JsonType,
    json::{Array, Json, JsonText, JsonTextDocument, JsonTextNode, Node, NodeIdentity, Object},
};
use jsonschema_value::LazyInstance;
use serde_json::{Number, Value};

use crate::{shortened, unique::are_unique};

pub(crate) const ACCESS: u64 = 4;
const PARSED_BYTE: u64 = 4;
/// For each byte of text from which a tree is built.
pub(crate) const BUILT_BYTE: u64 = 32;
const HASHED_BYTE: u64 = 16;
/// The items of an array up to this length are compared in pairs.
const PAIRWISE_ITEMS_MAX: usize = 15;
/// The part of any budget that errors may take. They stay in memory until the check ends.
const ERRORS_FUEL: u64 = 100_000_000;

/// The fuel that the accesses take under one schema.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Costs {
    pub(crate) access: u64,
    /// Moving to a member or an object, beyond the access.
    pub(crate) member: u64,
    /// Moving to another item.
    pub(crate) item: u64,
    /// A byte of a member's name.
    pub(crate) name_byte: u64,
    /// Building an error.
    error: u64,
    /// No cost, but the most subschemas on the stack for each level of a value.
    pub(crate) chain: u32,
}

impl Costs {
    const LEAST: Self =
        Self { access: ACCESS, member: 1, item: 1, name_byte: 1, error: 1000, chain: 1 };

    /// Accounts for a part of the schema that errors copy.
    pub(crate) fn add_copied(&mut self, part: &Value, byte: u64) {
        self.error = self.error.max(Self::LEAST.error + byte * size_of_constant(part));
    }
}

impl Default for Costs {
    fn default() -> Self {
        Self::LEAST
    }
}

/// What a check may use.
#[derive(Clone, Copy)]
pub(crate) struct Budget {
    pub(crate) fuel: u64,
    /// The levels of a value that it may enter.
    pub(crate) depth: u32,
}

struct Meter {
    fuel: Cell<u64>,
    errors_fuel: Cell<u64>,
    depth: Cell<u32>,
    costs: Cell<Costs>,
}

thread_local! {
    static METER: Meter = const {
        Meter {
            fuel: Cell::new(u64::MAX),
            errors_fuel: Cell::new(u64::MAX),
            depth: Cell::new(u32::MAX),
            costs: Cell::new(Costs::LEAST),
        }
    };
}

/// The payload of the unwinding.
struct Exhausted;

/// Runs a check; `None` if it exceeds its budget.
pub(crate) fn run<T>(costs: Costs, budget: Budget, check: impl FnOnce() -> T) -> Option<T> {
    METER.with(|meter| {
        meter.fuel.set(budget.fuel);
        meter.errors_fuel.set(ERRORS_FUEL);
        meter.depth.set(budget.depth);
        meter.costs.set(costs);
    });
    match catch_unwind(AssertUnwindSafe(check)) {
        Ok(result) => Some(result),
        Err(payload) if payload.is::<Exhausted>() => None,
        Err(payload) => resume_unwind(payload),
    }
}

#[cold]
fn stop() -> ! {
    resume_unwind(Box::new(Exhausted))
}

#[inline]
fn charge(cost: impl FnOnce(Costs) -> u64) {
    METER.with(|meter| match meter.fuel.get().checked_sub(cost(meter.costs.get())) {
        Some(left) => meter.fuel.set(left),
        None => stop(),
    });
}

#[inline]
pub(crate) fn spend(fuel: u64) {
    charge(|_| fuel);
}

#[inline]
pub(crate) fn charge_access() {
    charge(|costs| costs.access);
}

fn charge_error(copied_bytes: u64) {
    METER.with(|meter| {
        let cost = meter.costs.get().error + copied_bytes;
        meter.errors_fuel.set(meter.errors_fuel.get().checked_sub(cost).unwrap_or_else(|| stop()));
        spend(cost);
    });
}

pub(crate) fn charge_parsing(text: &[u8]) {
    charge(|costs| costs.member + PARSED_BYTE * text.len() as u64);
}

/// The number of nodes and bytes of a constant in a schema.
pub(crate) fn size_of_constant(value: &Value) -> u64 {
    1 + match value {
        Value::String(text) => text.len() as u64,
        Value::Array(items) => items.iter().map(size_of_constant).sum(),
        Value::Object(members) => {
            members.iter().map(|(name, it)| name.len() as u64 + size_of_constant(it)).sum()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

/// The representation.
pub(crate) struct Metered;

impl Json for Metered {
    type Node<'a> = MeteredNode<'a>;
    type PreparedKey = <JsonText as Json>::PreparedKey;
    type StringBuffer = <JsonText as Json>::StringBuffer;

    const KEYS_PER_LOOKUP: usize = JsonText::KEYS_PER_LOOKUP;
    const MEMBERS_PER_PROPERTY: usize = JsonText::MEMBERS_PER_PROPERTY;
    const ACYCLIC: bool = true;

    fn prepare_key(key: &str) -> Self::PreparedKey {
        JsonText::prepare_key(key)
    }

    fn with_string_node<T>(
        buffer: &mut Self::StringBuffer,
        string: &str,
        f: impl FnOnce(MeteredNode<'_>) -> T,
    ) -> T {
        JsonText::with_string_node(buffer, string, |inner| {
            f(MeteredNode { is_name: true, ..MeteredNode::new(inner) })
        })
    }
}

type TextObject<'a> = <JsonTextNode<'a> as Node<'a, JsonText>>::Object;
type TextArray<'a> = <JsonTextNode<'a> as Node<'a, JsonText>>::Array;

/// A part of a value, or an iterator over its children, with its position.
#[derive(Clone, Copy)]
pub(crate) struct Part<T> {
    inner: T,
    /// The number of containers around it.
    depth: u32,
    /// The length of the names in its pointer, which each error copies.
    names_bytes: usize,
}

pub(crate) struct MeteredNode<'a> {
    part: Part<JsonTextNode<'a>>,
    /// Empty unless it comes from iterating over the members of an object.
    name: Cow<'a, str>,
    /// Whether it is the name of a member, which `propertyNames` checks like a string.
    is_name: bool,
}

impl Clone for MeteredNode<'_> {
    fn clone(&self) -> Self {
        if let Cow::Owned(name) = &self.name {
            spend(ACCESS + name.len() as u64 / 8);
        }
        Self { name: self.name.clone(), ..*self }
    }
}

impl<T> Part<T> {
    fn with<U>(&self, inner: U) -> Part<U> {
        Part { inner, depth: self.depth, names_bytes: self.names_bytes }
    }

    /// An item has no name.
    #[inline]
    fn child<'a>(&self, name: Option<&str>, inner: JsonTextNode<'a>) -> MeteredNode<'a> {
        let depth = self.depth + 1;
        if METER.with(|meter| meter.depth.get()) < depth {
            stop();
        }
        let is_plain_item = name.is_none() && inner.as_object().is_none();
        charge(|costs| ACCESS + if is_plain_item { costs.item } else { costs.member });
        let part = Part { inner, depth, names_bytes: self.names_bytes + name.map_or(0, str::len) };
        MeteredNode { part, name: Cow::Borrowed(""), is_name: false }
    }
}

impl<'a> MeteredNode<'a> {
    pub(crate) fn root(document: &'a JsonTextDocument<'a>) -> Self {
        Self::new(document.root())
    }

    const fn new(inner: JsonTextNode<'a>) -> Self {
        let part = Part { inner, depth: 0, names_bytes: 0 };
        Self { part, name: Cow::Borrowed(""), is_name: false }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// What an error calls it.
    pub(crate) fn subject(&self) -> String {
        if self.is_name { shortened(&self.to_value().to_string()) } else { "the value".to_owned() }
    }

    #[inline]
    fn access(&self) -> &JsonTextNode<'a> {
        charge_access();
        &self.part.inner
    }

    /// The length of its text, which takes constant time.
    fn bytes(&self) -> u64 {
        match self.part.inner.lazy_value() {
            LazyInstance::Deferred { bytes, .. } => bytes.len() as u64,
            LazyInstance::Ready(value) => size_of_constant(&value),
        }
    }
}

impl<'a> Node<'a, Metered> for MeteredNode<'a> {
    type Object = Part<TextObject<'a>>;
    type Array = Part<(TextArray<'a>, JsonTextNode<'a>)>;
    type Number = Number;

    fn as_object(&self) -> Option<Self::Object> {
        self.access().as_object().map(|object| self.part.with(object))
    }

    fn as_array(&self) -> Option<Self::Array> {
        self.access().as_array().map(|array| self.part.with((array, self.part.inner)))
    }

    fn as_string(&self) -> Option<Cow<'a, str>> {
        let string = self.access().as_string()?;
        spend(string.len() as u64);
        Some(string)
    }

    fn as_number(&self) -> Option<Number> {
        let number = self.access().as_number()?;
        // A long number is parsed again for each access.
        if number.is_f64() {
            spend(self.bytes());
        }
        Some(number)
    }

    fn as_boolean(&self) -> Option<bool> {
        self.access().as_boolean()
    }

    fn is_null(&self) -> bool {
        self.access().is_null()
    }

    fn is_number(&self) -> bool {
        self.access().is_number()
    }

    fn is_string(&self) -> bool {
        self.access().is_string()
    }

    fn json_type(&self) -> JsonType {
        self.access().json_type()
    }

    fn string_length(&self) -> Option<u64> {
        let length = self.access().string_length()?;
        spend(length);
        Some(length)
    }

    fn equals_value(&self, expected: &Value) -> bool {
        if self.json_type() != JsonType::from(expected) {
            return false;
        }
        spend(size_of_constant(expected) + self.bytes());
        self.part.inner.equals_value(expected)
    }

    /// Only errors need this. They show names, but never values, so they get none.
    fn to_value(&self) -> Cow<'a, Value> {
        if self.is_name {
            charge_error(BUILT_BYTE * self.bytes());
            return self.part.inner.to_value();
        }
        charge_error(self.part.names_bytes as u64);
        Cow::Owned(Value::Null)
    }

    fn lazy_value(&self) -> LazyInstance<'a> {
        LazyInstance::Ready(self.to_value())
    }

    fn identity(&self) -> Option<NodeIdentity> {
        self.access().identity()
    }
}

impl<'a> Object<'a, Metered> for Part<TextObject<'a>> {
    type Node = MeteredNode<'a>;
    type MemberName = Cow<'a, str>;
    type MembersIter = Members<'a>;

    fn len(&self) -> usize {
        self.inner.len()
    }

    /// Reads all members before the one that it finds.
    fn get(&self, key: &String) -> Option<MeteredNode<'a>> {
        charge(|_| ACCESS + self.inner.len() as u64);
        self.inner.get(key).map(|member| self.child(Some(key), member))
    }

    fn members(&self) -> Members<'a> {
        Members(self.with(self.inner.members()))
    }
}

pub(crate) struct Members<'a>(Part<<TextObject<'a> as Object<'a, JsonText>>::MembersIter>);

impl<'a> Iterator for Members<'a> {
    type Item = (Cow<'a, str>, MeteredNode<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (name, member) = self.0.inner.next()?;
        charge(|costs| costs.name_byte.saturating_mul(1 + name.len() as u64));
        let member = MeteredNode { name: name.clone(), ..self.0.child(Some(&name), member) };
        Some((name, member))
    }
}

impl<'a> Array<'a, Metered> for Part<(TextArray<'a>, JsonTextNode<'a>)> {
    type Node = MeteredNode<'a>;
    type ElementsIter = Items<'a>;

    fn len(&self) -> usize {
        self.inner.0.len()
    }

    fn elements(&self) -> Items<'a> {
        Items(self.with(self.inner.0.elements()))
    }

    fn is_unique(&self) -> bool {
        let (array, node) = &self.inner;
        let bytes = MeteredNode::new(*node).bytes();
        if array.len() <= PAIRWISE_ITEMS_MAX {
            spend(array.len().saturating_sub(1) as u64 * bytes);
            return array.is_unique();
        }
        spend(HASHED_BYTE * bytes);
        are_unique(array.elements())
    }
}

pub(crate) struct Items<'a>(Part<<TextArray<'a> as Array<'a, JsonText>>::ElementsIter>);

impl<'a> Iterator for Items<'a> {
    type Item = MeteredNode<'a>;

    #[inline]
    fn next(&mut self) -> Option<MeteredNode<'a>> {
        self.0.inner.next().map(|item| self.0.child(None, item))
    }
}
