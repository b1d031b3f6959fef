//! The text of a token: `tbl1_ID_SECRET`.
//!
//! Only its owner has the text; the cluster stores a hash of the secret. The secret is random, so a
//! fast hash is enough, and a request costs one hash and one lookup.

use std::{
    fmt::{self, Display, Formatter},
    str::FromStr,
};

use crate::codec::{Codec, DecodeError, Reader, Writer, scalar};

/// The format, and what scanners for leaked secrets search for.
const MARK: &str = "tbl1_";
const SECRET_BYTES: usize = 32;

/// Identifies a token. Not secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenId(pub u64);

/// A token as its owner sends it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    pub id: TokenId,
    pub bytes: [u8; SECRET_BYTES],
}

/// The hash of a secret. Comparing it takes the same time for all values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretHash(blake3::Hash);

impl Secret {
    pub fn hash(&self) -> SecretHash {
        let mut hasher = blake3::Hasher::new_derive_key("tombolo 2026-12 access token v1");
        hasher.update(&self.id.0.to_le_bytes());
        hasher.update(&self.bytes);
        SecretHash(hasher.finalize())
    }

    /// The text that the owner keeps.
    pub fn expose(&self) -> String {
        let secret: String = self.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{MARK}{}_{secret}", self.id)
    }

    /// Parses the output of [`expose`](Self::expose).
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.strip_prefix(MARK)?.split_once('_')?;
        let mut bytes = [0; SECRET_BYTES];
        if secret.len() != 2 * SECRET_BYTES {
            return None;
        }
        for (byte, digits) in bytes.iter_mut().zip(secret.as_bytes().chunks_exact(2)) {
            *byte = u8::try_from(parse_hex(std::str::from_utf8(digits).ok()?)?).ok()?;
        }
        Some(Self { id: id.parse().ok()?, bytes })
    }
}

impl fmt::Debug for Secret {
    /// Omits the secret, because this may be logged.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Display for TokenId {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The reason a text is not the id of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid token id: expected the 16 characters of 0-9 and a-f after `{MARK}`")]
pub struct InvalidTokenId;

impl FromStr for TokenId {
    type Err = InvalidTokenId;

    fn from_str(text: &str) -> Result<Self, InvalidTokenId> {
        let is_valid = text.len() == 16;
        parse_hex(text).filter(|_| is_valid).map(Self).ok_or(InvalidTokenId)
    }
}

/// Parses lowercase digits, so that each value has only one text.
fn parse_hex(digits: &str) -> Option<u64> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    u64::from_str_radix(digits, 16).ok().filter(|_| digits.bytes().all(is_digit))
}

scalar!(TokenId, 8, |writer, it| writer.fixed64(it.0), |reader| Ok(Self(reader.fixed64()?)));

impl Codec for SecretHash {
    const BYTES_MIN: usize = blake3::OUT_LEN;

    fn encode(&self, writer: &mut Writer) {
        writer.raw(self.0.as_bytes());
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let bytes = reader.raw(blake3::OUT_LEN)?;
        let bytes = <[u8; blake3::OUT_LEN]>::try_from(&bytes[..]).map_err(|_| reader.invalid(0))?;
        Ok(Self(bytes.into()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_text_of_a_token_round_trips(id in any::<u64>(), bytes in any::<[u8; 32]>()) {
            let secret = Secret { id: TokenId(id), bytes };
            prop_assert_eq!(Secret::parse(&secret.expose()), Some(secret));
        }

        #[test]
        fn any_change_of_the_text_is_detected(
            bytes in any::<[u8; 32]>(), position in 0_usize..86, other in "[0-9a-zA-Z_+ ]",
        ) {
            let secret = Secret { id: TokenId(7), bytes };
            let mut text = secret.expose();
            prop_assert_eq!(text.len(), 86);
            let is_same = text[position..].starts_with(&other);
            text.replace_range(position..=position, &other);
            let hash = Secret::parse(&text).map(|parsed| parsed.hash());
            prop_assert_eq!(hash == Some(secret.hash()), is_same);
        }
    }

    #[test]
    fn the_secret_is_not_in_debug_output() {
        let secret = Secret { id: TokenId(7), bytes: [0xab; 32] };
        assert_eq!(format!("{secret:?}"), "Secret { id: TokenId(7), .. }");
    }
}
