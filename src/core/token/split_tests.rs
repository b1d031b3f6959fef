//! Tokens of a cluster whose shards split.

use proptest::prelude::*;

use super::*;
use crate::id::Actor;

const NS: NamespaceId = NamespaceId(5);
const US: Actor = Actor { region: RegionId(1), incarnation: 1 };

fn writes(seq: u64) -> VersionVector {
    [(US, seq)].into_iter().collect()
}

fn session(entries: &[(u16, u64)]) -> SessionToken {
    let mut token = SessionToken::default();
    entries.iter().for_each(|&(id, seq)| token.observe(NS, ShardId(id), &writes(seq)));
    token
}

fn required(token: &SessionToken, id: u16) -> u64 {
    token.seen(ShardTree::new(3), NS, ShardId(id)).map_or(0, |it| it.get(US))
}

#[test]
fn a_shard_requires_what_was_seen_in_its_ancestors_and_descendants() {
    // 0 has the children 3 and 4, and 3 has 9 and 10.
    let token = session(&[(0, 5), (9, 8), (1, 20)]);
    assert_eq!([0, 3, 9, 10, 4, 2].map(|id| required(&token, id)), [8, 8, 8, 5, 5, 0]);
    assert_eq!(token.seen(ShardTree::new(3), NamespaceId(6), ShardId(0)), None);
}

#[test]
fn the_replies_of_children_replace_a_token_of_their_parent() {
    let key = TokenKey::without_secret("test");
    let reply = |request: &Bytes, id| {
        let mut token = SessionToken::decode(&key, request).unwrap();
        token.observe(NS, ShardId(id), &writes(9));
        token.encode(&key)
    };
    let earlier = session(&[(0, 5)]).encode(&key);
    let set = merge(&[&earlier, &reply(&earlier, 3), &reply(&earlier, 4)]).unwrap();
    assert_eq!(unpack(&set).unwrap().len(), 2);
    assert_eq!(merge(&[&set, &reply(&set, 3)]), Ok(reply(&set, 3)));
}

#[test]
fn a_decision_to_split_is_valid_only_in_its_cluster() {
    let [key, other] = ["one", "other"].map(TokenKey::without_secret);
    assert_eq!(decode_split(&key, &encode_split(&key, 768)), Ok(768));
    assert!(decode_split(&other, &encode_split(&key, 768)).is_err());
}

proptest! {
    #[test]
    fn writes_that_one_shard_has_lost_stay_required_in_the_others(
        entries in prop::collection::vec((0..21_u16, 1..9_u64), 0..12),
        shard in 0..21_u16,
        surviving in 0..9_u64,
    ) {
        let (tree, before) = (ShardTree::new(3), session(&entries));
        let mut after = before.clone();
        after.limit(tree, NS, ShardId(shard), &writes(surviving));
        for id in tree.ids_at(12) {
            let limit = if tree.is_within(id, ShardId(shard)) { surviving } else { u64::MAX };
            prop_assert_eq!(required(&after, id.0), required(&before, id.0).min(limit));
        }
    }
}
