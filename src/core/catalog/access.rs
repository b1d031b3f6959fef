//! Users, roles and tokens as the namespace `access` stores them.
//!
//! The namespace keeps concurrent versions (rule `siblings`), which [`merged`] merges. Its keys are
//! in the same shard as the catalog. An entry never has a time to live and is never deleted.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    access::{Role, Token, TokenId, User, policy::Merge},
    codec::{Codec, DecodeError, Reader, Writer, fields},
};

const VERSION: u8 = 1;

fields!(Role { name, grants });
fields!(User { name, roles, disabled });
fields!(Token { id, hash, owner, created, expires, grants, disabled });

/// An entry of the namespace `access`.
pub trait Entry: Codec + Merge {
    /// Completes "invalid …".
    const KIND: &'static str;
    /// Identifies an entry among those of its kind.
    type Id: ToString + ?Sized;

    fn id(&self) -> &Self::Id;
}

impl Entry for Role {
    const KIND: &'static str = "role";
    type Id = str;

    fn id(&self) -> &str {
        &self.name
    }
}

impl Entry for User {
    const KIND: &'static str = "user";
    type Id = str;

    fn id(&self) -> &str {
        &self.name
    }
}

impl Entry for Token {
    const KIND: &'static str = "token";
    type Id = TokenId;

    fn id(&self) -> &TokenId {
        &self.id
    }
}

/// The key of an entry. Its hash tag determines the shard.
pub fn access_key<T: Entry>(id: &T::Id) -> Bytes {
    format!("{{catalog}}/{}/{}", T::KIND, id.to_string()).into()
}

/// The range of the keys of all entries of a kind.
pub fn access_keys<T: Entry>() -> Range<Bytes> {
    let end = |last: char| Bytes::from(format!("{{catalog}}/{}{last}", T::KIND));
    // `0` follows `/`.
    end('/')..end('0')
}

/// Encodes an entry, with its format version.
pub fn access_bytes<T: Entry>(entry: &T) -> Bytes {
    Writer::versioned(VERSION, entry)
}

/// Decodes and merges the concurrent versions of an entry; `None` if there are none.
///
/// # Errors
/// If one of them is invalid, or of a newer format. The others must not be used then, because they
/// may allow more.
pub fn merged<T: Entry>(
    versions: impl IntoIterator<Item = Bytes>,
) -> Result<Option<T>, DecodeError> {
    let decode = |bytes| Reader::read_all(T::KIND, VERSION, bytes, T::decode);
    let versions: Vec<T> = versions.into_iter().map(decode).collect::<Result<_, _>>()?;
    Ok(versions.into_iter().reduce(T::merge))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        access::{Secret, tests::any_grants},
        catalog::NEXT_ID_KEY,
        hlc::HybridTime,
        key_hash::shard_of_key,
    };

    fn round_trip<T: Entry + PartialEq + std::fmt::Debug + Clone>(entry: T) {
        let bytes = access_bytes(&entry);
        assert_eq!(merged(vec![bytes.clone()]), Ok(Some(entry.clone())));
        let invalid = merged::<T>(vec![bytes, Bytes::from_static(&[VERSION + 1])]);
        assert!(invalid.is_err(), "one of two versions was ignored");
        let key = access_key::<T>(entry.id());
        assert!(access_keys::<T>().contains(&key));
        assert_eq!(shard_of_key(&key, 1000), shard_of_key(NEXT_ID_KEY, 1000));
    }

    proptest! {
        #[test]
        fn entries_round_trip(
            grants in any_grants(),
            roles in prop::collection::btree_set("[a-z]{1,9}", 0..4),
            (id, bytes) in any::<(u64, [u8; 32])>(),
            is_narrower: bool,
            disabled: bool,
        ) {
            let name = "app".to_owned();
            round_trip(Role { name: name.clone(), grants: grants.clone() });
            round_trip(User { name: name.clone(), roles, disabled });
            let id = TokenId(id);
            round_trip(Token {
                id,
                hash: Secret { id, bytes }.hash(),
                owner: name,
                created: HybridTime::ZERO,
                expires: HybridTime::MAX,
                grants: is_narrower.then_some(grants),
                disabled,
            });
        }

        #[test]
        fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let bytes = Bytes::from([vec![VERSION], bytes].concat());
            let _ = merged::<Role>([bytes.clone()]);
            let _ = merged::<User>([bytes.clone()]);
            let _ = merged::<Token>([bytes]);
        }
    }
}
