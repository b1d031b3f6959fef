//! Encrypts positions that have keys of the delivered namespace.
//!
//! The state namespace keeps old positions in its history and its files, in regions that may later erase
//! the delivered namespace. So such a position is encrypted with a random key, and that with each holder's
//! sealing key, which the holder erases with the data.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tombolo_client::Client;
use tombolo_json::{base64, unbase64};
use tombolo_text::Warning;

use crate::{
    Error, Options, Result,
    monitor::Monitor,
    position::{Position, Stored},
};

/// How often a sink asks for the keys of holders that are new, or did not answer.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// An encrypted position. Each text is a nonce and the output of AES-256-GCM, in base64.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sealed {
    pub(crate) shards_in_snapshot: u64,
    /// The key of `position`, for each region.
    keys: BTreeMap<String, String>,
    position: String,
}

/// The sealing key of each region.
type Keys = BTreeMap<String, Bytes>;

impl Sealed {
    fn new(position: &Position, keys: &Keys) -> Option<Self> {
        if keys.is_empty() {
            return None;
        }
        let own: [u8; 32] = rand::random();
        let keys =
            keys.iter().map(|(region, key)| Some((region.clone(), encrypt(key, own.to_vec())?)));
        Some(Self {
            shards_in_snapshot: position.shards_in_snapshot(),
            keys: keys.collect::<Option<_>>()?,
            position: encrypt(&own, serde_json::to_vec(position).ok()?)?,
        })
    }

    fn open(&self, keys: &Keys) -> Option<Position> {
        let own = self.keys.iter().find_map(|(region, text)| decrypt(keys.get(region)?, text))?;
        serde_json::from_slice(&decrypt(&own, &self.position)?).ok()
    }
}

fn encrypt(key: &[u8], mut data: Vec<u8>) -> Option<String> {
    let key = RandomizedNonceKey::new(&AES_256_GCM, key).ok()?;
    let nonce = key.seal_in_place_append_tag(Aad::empty(), &mut data).ok()?;
    Some(base64(&[&nonce.as_ref()[..], &data].concat()))
}

fn decrypt(key: &[u8], text: &str) -> Option<Vec<u8>> {
    let (key, bytes) = (RandomizedNonceKey::new(&AES_256_GCM, key).ok()?, unbase64(text).ok()?);
    let (nonce, data) = bytes.split_first_chunk::<NONCE_LEN>()?;
    let (nonce, mut data) = (Nonce::assume_unique_for_key(*nonce), data.to_vec());
    Some(key.open_in_place(nonce, Aad::empty(), &mut data).ok()?.to_vec())
}

/// Converts between positions and their stored form.
pub(crate) struct Sealer {
    options: Arc<Options>,
    keys: Arc<Mutex<Keys>>,
    /// See [`Stored::has_plain_keys`].
    has_plain_keys: AtomicBool,
    _refresh: JoinSet<()>,
}

impl Sealer {
    pub(crate) async fn start(client: &Client, options: &Arc<Options>) -> Result<Self> {
        let (keys, mut refresh) =
            (Arc::new(Mutex::new(fetch(client, options).await?)), JoinSet::new());
        let (client, shared, known) = (client.clone(), options.clone(), keys.clone());
        refresh.spawn(async move {
            loop {
                tokio::time::sleep(REFRESH_INTERVAL).await;
                // The watch and the lease report a region that fails.
                let fetched = fetch(&client, &shared).await.unwrap_or_default();
                known.lock().extend(fetched);
            }
        });
        Ok(Self { options: options.clone(), keys, has_plain_keys: false.into(), _refresh: refresh })
    }

    pub(crate) fn seal(&self, mut position: Position) -> Result<Stored> {
        let (keys, mut sealed) = (self.keys.lock(), None);
        if position.has_keys() {
            let failed = || Error::Other("cannot encrypt the position".to_owned());
            sealed = Some(Sealed::new(&position, &keys).ok_or_else(failed)?);
            position = position.start_over();
        }
        let plain_in = self
            .has_plain_keys
            .load(Ordering::Relaxed)
            .then(|| self.options.state_namespace.clone());
        Ok(Stored { position, sealed, plain_in: Some(plain_in.into_iter().collect()) })
    }

    pub(crate) fn open(&self, stored: Stored, monitor: &Monitor) -> Position {
        let (keys, Options { namespace, state_namespace, .. }) = (self.keys.lock(), &*self.options);
        let has_plain_keys = stored.has_plain_keys(state_namespace);
        self.has_plain_keys.fetch_or(has_plain_keys, Ordering::Relaxed);
        if has_plain_keys {
            monitor.log(Warning::Advice.of(format!(
                "earlier positions in `{state_namespace}` have unencrypted keys of \
                 `{namespace}`; to erase them, copy the position to a new state namespace, and delete \
                 this one"
            )));
        }
        let Some(sealed) = stored.sealed else { return stored.position };
        let cause = "the holders that answer cannot open the position of an interrupted snapshot";
        sealed.open(&keys).unwrap_or_else(|| stored.position.after_gap(cause))
    }
}

async fn fetch(client: &Client, options: &Options) -> Result<Keys> {
    let admin = client.admin();
    let keys =
        Box::pin(admin.sealing_keys(options.namespace.clone(), options.prefix.clone())).await?;
    Ok(keys.into_iter().map(|it| (it.region, it.secret)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::Record;

    fn keys(all: &[(&str, u8)]) -> Keys {
        all.iter().map(|&(region, byte)| (region.to_owned(), vec![byte; 32].into())).collect()
    }

    #[test]
    fn the_key_of_any_one_holder_opens_a_position_and_no_other_does() {
        let position = Position { token: "token".to_owned(), ..Position::start(2, 7) };
        let sealed = Sealed::new(&position, &keys(&[("us", 1), ("eu", 2)])).unwrap();
        assert_eq!(sealed.open(&keys(&[("us", 1), ("eu", 3)])).unwrap().token, "token");
        assert!(sealed.open(&keys(&[("us", 2), ("ap", 1)])).is_none());
        let mut fallback = position.start_over();
        assert!(position.has_keys() && !fallback.has_keys());
        assert_eq!(fallback.shard(1).generation, 8);
    }

    #[test]
    fn a_position_of_release_0_3_is_read_and_counts_as_plain() {
        let released = br#"{"format":1,"namespace":"a","prefix":"","owner":null,"report":{},
            "position":{"token":"QQ==","shards":{"0":{"generation":7,"in_snapshot":true,
            "seen":[[1,1,2]],"ahead":["aw=="],"split":null}}}}"#;
        let mut stored = Record::decode("sink", released).unwrap().stored;
        assert!(stored.has_plain_keys("sinks") && stored.position.shard(0).ahead.contains("aw=="));
    }
}
