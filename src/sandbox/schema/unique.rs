//! `uniqueItems` for long arrays. In the validator's hash, arrays that differ only in their nesting
//! collide, and so do large integers, which takes quadratic time.

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, Hasher, RandomState},
};

use jsonschema::json::{Array, JsonTextNode, Node, Object};

pub(crate) fn are_unique<'a>(mut items: impl Iterator<Item = JsonTextNode<'a>>) -> bool {
    let (keys, mut seen) = (RandomState::new(), HashMap::new());
    items.all(|item| {
        let mut slot = hash(&keys, item);
        while let Some(other) = seen.get(&slot) {
            if item.equals_value(&JsonTextNode::to_value(other)) {
                return false;
            }
            slot = slot.wrapping_add(1);
        }
        seen.insert(slot, item);
        true
    })
}

/// The same for equal values: 1 and 1.0, or objects with their members in another order.
fn hash(keys: &RandomState, value: JsonTextNode<'_>) -> u64 {
    let mut hasher = keys.build_hasher();
    hasher.write_u8(value.json_type() as u8);
    if let Some(array) = value.as_array() {
        array.elements().for_each(|it| hasher.write_u64(hash(keys, it)));
    } else if let Some(object) = value.as_object() {
        let members = object.members().map(|(name, it)| keys.hash_one((name, hash(keys, it))));
        hasher.write_u64(members.fold(0, u64::wrapping_add));
    } else if let Some(number) = value.as_number() {
        let float = number.as_f64().unwrap_or_default();
        #[expect(clippy::cast_possible_truncation, reason = "it is a whole number in range")]
        let whole = (float.fract() == 0.0 && float.abs() < 1e30).then_some(float as i128);
        number.as_i128().or(whole).ok_or(float.to_bits()).hash(&mut hasher);
    } else {
        (value.as_string(), value.as_boolean()).hash(&mut hasher);
    }
    hasher.finish()
}
