//! The two signature schemes of Standard Webhooks.

use std::ops::RangeInclusive;

use aws_lc_rs::{hmac, signature::Ed25519KeyPair};
use tombolo_json::{base64, unbase64};

use crate::{Error, Result};

const SECRET_BYTES: RangeInclusive<usize> = 24..=64;
const SEED_BYTES: usize = 32;

pub(super) enum Key {
    Shared { key: Box<hmac::Key>, is_standard: bool },
    Private(Ed25519KeyPair),
}

impl Key {
    /// After `whsec_` and `whsk_`, a secret is in base64. Any other text is the shared key itself.
    pub(super) fn parse(secret: &str) -> Result<Self> {
        let invalid =
            |prefix, text| Error::Options(format!("the secret begins with {prefix}_, {text}"));
        let decode = |prefix, text: &str| {
            let bytes = unbase64(text.trim_end()).ok().filter(|it| !it.is_empty());
            bytes.ok_or_else(|| invalid(prefix, "but no base64 follows"))
        };
        let shared = |key: &[u8], is_standard| Self::Shared {
            key: Box::new(hmac::Key::new(hmac::HMAC_SHA256, key)),
            is_standard,
        };
        match secret.split_once('_') {
            Some((prefix @ "whsec", text)) => {
                decode(prefix, text).map(|key| shared(&key, SECRET_BYTES.contains(&key.len())))
            }
            Some((prefix @ "whsk", text)) => {
                let pair = match decode(prefix, text)?.split_at_checked(SEED_BYTES) {
                    Some((seed, [])) => Ed25519KeyPair::from_seed_unchecked(seed).ok(),
                    Some((seed, public)) => {
                        Ed25519KeyPair::from_seed_and_public_key(seed, public).ok()
                    }
                    None => None,
                };
                pair.map(Self::Private)
                    .ok_or_else(|| invalid(prefix, "but is no Ed25519 key of 32 or 64 bytes"))
            }
            Some((prefix @ "whpk", _)) => {
                Err(invalid(prefix, "so it is public; signing needs the key with whsk_"))
            }
            _ => Ok(shared(secret.as_bytes(), false)),
        }
    }

    pub(super) const fn is_standard(&self) -> bool {
        !matches!(self, Self::Shared { is_standard: false, .. })
    }
}

/// The header `webhook-signature`.
pub(super) fn sign(keys: &[Key], id: &str, time: u64, body: &[u8]) -> String {
    let content = [format!("{id}.{time}.").as_bytes(), body].concat();
    let signatures = keys.iter().map(|key| match key {
        Key::Shared { key, .. } => format!("v1,{}", base64(hmac::sign(key, &content).as_ref())),
        Key::Private(pair) => format!("v1a,{}", base64(pair.sign(&content).as_ref())),
    });
    signatures.collect::<Vec<_>>().join(" ")
}
