//! Where the list of late writes continues. It takes the shards in the order of their keys' hashes, so a
//! split puts no shard behind the cursor.

use bytes::Bytes;
use prost::Message as _;
use tombolo_core::{ShardId, split::ShardMap};
use tombolo_shard::late::Place;

/// The parts of a shard, by their numbers in tokens. `None`: the annex and the change log.
const PARTS: [Option<Place>; 4] =
    [Some(Place::Ledger), Some(Place::Records), Some(Place::Tombstones), None];
/// Added to the number of the part if a count follows. Tokens of release 0.3 have none.
const COUNTED: u8 = 0x80;
/// Begins a token with several positions, or with a count of earlier shards. No shard has this id.
const SEVERAL: &[u8] = &[0xff, 0xff];
/// Keeps tokens short. A second child repeats the writes of longer keys that begin alike.
const WAITING_BYTES_MAX: usize = 128;

/// Where the list continues in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) shard: u16,
    pub(super) part: Option<Place>,
    /// How many writes of the shard's gaps were listed.
    pub(super) found: u64,
    /// The position in the place, or the next dot. Empty at the start of a part.
    pub(super) from: Bytes,
}

impl Position {
    pub(super) fn encode(&self) -> Vec<u8> {
        let part = (0..).zip(PARTS).find(|it| it.1 == self.part).map_or(0, |it| it.0);
        [&self.shard.to_be_bytes()[..], &[COUNTED | part], &self.found.to_be_bytes(), &self.from]
            .concat()
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let (&[high, low, part], rest) = bytes.split_first_chunk()?;
        let (found, from) =
            if part < COUNTED { (&[0; 8], rest) } else { rest.split_first_chunk()? };
        Some(Self {
            shard: u16::from_be_bytes([high, low]),
            part: *PARTS.get(usize::from(part & !COUNTED))?,
            found: u64::from_be_bytes(*found),
            from: Bytes::copy_from_slice(from),
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    /// Of the shards that are left of one founding shard. The last one is read next.
    positions: Vec<Position>,
    /// How many writes of gaps were listed in earlier children, and in shards that have split meanwhile.
    pub(super) found: u64,
}

#[derive(prost::Message)]
struct Encoded {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    positions: Vec<Bytes>,
    #[prost(uint64, tag = "2")]
    found: u64,
}

impl Default for Cursor {
    fn default() -> Self {
        Self { positions: vec![Position::default()], found: 0 }
    }
}

impl Cursor {
    pub(super) fn encode(&self) -> Vec<u8> {
        if let ([only], 0) = (&self.positions[..], self.found) {
            return only.encode();
        }
        let positions = self.positions.iter().map(|it| it.encode().into()).collect();
        [SEVERAL, &Encoded { positions, found: self.found }.encode_to_vec()].concat()
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let Encoded { positions, found } = match bytes.strip_prefix(SEVERAL) {
            Some(rest) => Encoded::decode(rest).ok()?,
            None => Encoded { positions: vec![bytes.clone()], found: 0 },
        };
        Some(Self {
            positions: positions.iter().map(Position::decode).collect::<Option<_>>()?,
            found,
        })
    }

    /// The position in the next leaf. Both children continue where their parent has stopped.
    pub(super) fn current(&mut self, map: &ShardMap) -> Option<&mut Position> {
        loop {
            let (at, tree) = (self.positions.last()?.clone(), map.tree());
            let id = ShardId(at.shard);
            if map.is_leaf(id) {
                return self.positions.last_mut();
            }
            if let Some([first, second]) = tree.children(id).filter(|_| map.has_split(id)) {
                let from = at.from.slice(..at.from.len().min(WAITING_BYTES_MAX));
                // A write that is counted twice could hide a missing one.
                self.found += if from == at.from { at.found } else { 0 };
                self.positions.pop();
                self.positions.push(Position { shard: second.0, found: 0, from, ..at });
                self.positions.push(Position { shard: first.0, found: 0, ..at });
            } else {
                // The token is from a region that has split further.
                let leaf = *map.leaves_of(id).first()?;
                self.found = 0;
                self.positions.retain(|it| !tree.is_within(ShardId(it.shard), leaf));
                self.positions.push(Position { shard: leaf.0, ..Position::default() });
            }
        }
    }

    /// Leaves the current shard.
    pub(super) fn advance(&mut self, map: &ShardMap) {
        let founder =
            self.positions.pop().and_then(|it| map.tree().lineage(ShardId(it.shard)).last());
        let next = founder.map(|it| it.0 + 1).filter(|it| *it < map.tree().founding());
        if self.positions.is_empty() {
            self.positions.extend(next.map(|shard| Position { shard, ..Position::default() }));
        }
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::split::ShardTree;

    use super::*;

    /// The shards that are left after a token, and where each begins.
    fn rest(mut token: Vec<u8>, map: &ShardMap) -> Vec<(u16, Bytes)> {
        let step = || {
            let mut cursor = Cursor::decode(&token.clone().into()).unwrap();
            let at = cursor.current(map)?.clone();
            cursor.advance(map);
            token = cursor.encode();
            Some((at.shard, at.from))
        };
        std::iter::from_fn(step).take(20).collect()
    }

    #[test]
    fn a_released_token_continues_in_all_descendants_of_its_shard() {
        let map = ShardMap::with_shards(ShardTree::new(3), [3, 7, 13].map(ShardId));
        let expected = [(13, "k"), (14, "k"), (6, "k"), (7, ""), (8, "")];
        assert_eq!(rest(vec![0, 1, 1, b'k'], &map), expected.map(|(id, at)| (id, Bytes::from(at))));
    }

    #[test]
    fn a_token_of_a_finer_region_starts_the_shard_again() {
        let map = ShardMap::new(ShardTree::new(3));
        assert_eq!(rest(vec![0, 13, 1, b'k'], &map), [(1, Bytes::new()), (2, Bytes::new())]);
    }
}
