//! The chain of hashes that connects the lines.

use std::{
    fmt::{self, Display, Formatter},
    str::FromStr,
};

use blake3::Hash;

/// Identifies a line and, through the chain, all lines before it. Its text is `SEQ:HASH`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub seq: u64,
    /// The BLAKE3 hash of the line, without its line end.
    pub hash: Hash,
}

impl Head {
    /// The head of an empty log.
    pub const START: Self = Self { seq: 0, hash: Hash::from_bytes([0; 32]) };

    pub(crate) fn of(seq: u64, line: &[u8]) -> Self {
        Self { seq, hash: blake3::hash(line) }
    }
}

impl Display for Head {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.seq, self.hash)
    }
}

impl FromStr for Head {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (seq, hash) = text.split_once(':')?;
            Some(Self { seq: seq.parse().ok()?, hash: Hash::from_hex(hash).ok()? })
        };
        parse().ok_or_else(|| "expected SEQ:HASH, as in the log line `audit log head`".to_owned())
    }
}
