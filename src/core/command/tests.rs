use proptest::prelude::*;

use super::*;
use crate::{
    branch::tests::any_branches,
    change::tests::{any_change, any_content},
    hlc::HybridTime,
    id::{Dot, NamespaceId, NodeId},
    ledger::tests::any_entry,
    level,
    members::tests::any_members,
    record::{Content, Rule},
    repair::{RecordDiff, tests::any_diff},
    roster::{Addresses, Roster, RosterNode},
    typed::{
        Mutation, RejectedMutation,
        tests::{any_mutation, any_mutation_error},
    },
    vector::{
        SEQ_MAX, VersionVector,
        tests::{any_actor, any_vector},
    },
};

const SOURCE: Actor = Actor { region: RegionId(3), incarnation: 2 };

fn any_bytes() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from)
}

fn any_rule() -> impl Strategy<Value = Rule> {
    prop::sample::select(Rule::ALL.to_vec())
}

fn any_request() -> impl Strategy<Value = RequestId> {
    (any::<u64>(), any::<u64>()).prop_map(|(client, number)| RequestId { client, number })
}

fn any_check() -> impl Strategy<Value = Check> {
    let condition = prop_oneof![
        Just(Condition::Absent),
        Just(Condition::Present),
        any_bytes().prop_map(Condition::DataEquals),
        any_vector().prop_map(Condition::ContextCurrent),
        any_vector().prop_map(|it| Condition::Unchanged(it, HybridTime::MAX)),
        (any_vector(), any_bytes()).prop_map(|(it, name)| Condition::FieldCurrent(it, vec![name])),
        (any_actor(), 1u64..9).prop_map(|(actor, seq)| Condition::DotEquals(Dot { actor, seq })),
    ];
    (any_bytes(), condition).prop_map(|(key, condition)| Check { key, condition })
}

fn any_operation() -> impl Strategy<Value = Operation> {
    (any_bytes(), any_content(), prop::option::of(any_vector()))
        .prop_map(|(key, content, context)| Operation { key, content, context })
}

fn any_write() -> impl Strategy<Value = Write> {
    (
        any::<u32>().prop_map(NamespaceId),
        any_rule(),
        any_actor(),
        any::<u64>().prop_map(HybridTime::from_bits),
        prop::option::of(any_request()),
        prop::collection::vec(any_check(), 0..3),
        prop::collection::vec(any_operation(), 0..4),
        prop::collection::vec(any_mutation(), 0..3),
    )
        .prop_map(|(namespace, rule, actor, time, request, checks, operations, mutations)| {
            Write {
                namespace,
                rule,
                actor,
                time,
                request,
                checks,
                operations,
                mutations,
                extent: Default::default(),
                stamp: None,
                erased_until: None,
            }
        })
}

/// A write with a sequence number near the limits, in any of the places that have one.
fn any_extreme_write() -> impl Strategy<Value = Write> {
    let seq = prop::sample::select(vec![0, 1, SEQ_MAX, SEQ_MAX + 1, u64::MAX]);
    (any_write(), any_mutation(), seq, 0..6).prop_map(|(mut write, mutation, seq, place)| {
        let (key, dot) = (Bytes::new(), Dot { actor: SOURCE, seq });
        let vector = VersionVector::from_iter([(SOURCE, seq)]);
        match place {
            0 => write.checks.push(Check { key, condition: Condition::DotEquals(dot) }),
            1 => write.checks.push(Check { key, condition: Condition::ContextCurrent(vector) }),
            2 => {
                let content = Content::Expired { value: dot, request: None };
                write.operations.push(Operation { key, content, context: None });
            }
            3 => {
                let content = Content::Tombstone;
                write.operations.push(Operation { key, content, context: Some(vector) });
            }
            4 => write.mutations.push(Mutation { context: Some(vector), ..mutation }),
            _ => {}
        }
        write
    })
}

fn any_diffs() -> impl Strategy<Value = Vec<RecordDiff>> {
    prop::collection::vec(any_diff(), 0..4)
}

fn any_stage() -> impl Strategy<Value = Stage> {
    let outdated_keys = prop::collection::vec(any_bytes(), 0..3);
    (outdated_keys, any_diffs(), prop::collection::vec(any_entry(), 0..2)).prop_map(
        |(outdated_keys, diffs, ledger)| {
            let (namespace, local, source) = (NamespaceId(9), SOURCE, SOURCE);
            let time = HybridTime::from_bits(55);
            Stage { namespace, local, source, time, outdated_keys, diffs, ledger }
        },
    )
}

fn any_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        any_write().prop_map(Command::Write),
        (any_rule(), any_actor(), prop::collection::vec(any_change(), 0..3)).prop_map(
            |(rule, local, changes)| Command::Ingest(Ingest {
                namespace: NamespaceId(3),
                rule,
                local,
                source: SOURCE,
                time: HybridTime::from_bits(66),
                changes
            })
        ),
        any_vector().prop_map(|upto| Command::Trim(Trim { namespace: NamespaceId(1), upto })),
        (any_vector(), any_members(), prop::collection::vec(any_bytes(), 0..5)).prop_map(
            |(stable, members, keys)| {
                Command::Collect(Collect { namespace: NamespaceId(2), stable, members, keys })
            }
        ),
        prop::collection::vec(any_request(), 0..5).prop_map(Command::RemoveRequestResults),
        (any_rule(), any_vector(), any_diffs()).prop_map(|(rule, source_frontier, diffs)| {
            let (namespace, local, source) = (NamespaceId(9), SOURCE, SOURCE);
            let time = HybridTime::from_bits(56);
            Command::Merge(Merge { namespace, rule, local, source, time, source_frontier, diffs })
        }),
        any_stage().prop_map(Command::Stage),
        (any_rule(), any_actor(), any_vector(), any_vector(), any_branches()).prop_map(
            |(rule, local, since, source_frontier, branches)| {
                let (namespace, source) = (NamespaceId(4), SOURCE);
                let time = HybridTime::from_bits(57);
                Command::Advance(Advance {
                    forgotten: crate::codec::Added(None),
                    namespace,
                    rule,
                    local,
                    source,
                    time,
                    since,
                    source_frontier,
                    branches,
                })
            }
        ),
        any::<(u32, u32)>().prop_map(|(keys, bytes)| {
            Command::Fold(Fold { namespace: NamespaceId(4), keys, bytes })
        }),
        (any_rule(), any_actor(), prop::collection::vec((any_bytes(), 1u64..9), 0..3)).prop_map(
            |(rule, actor, values)| {
                let value = |(key, seq)| (key, Dot { actor, seq });
                let values = values.into_iter().map(value).collect();
                let (namespace, time) = (NamespaceId(8), HybridTime::from_bits(77));
                Command::Expire(Expire { namespace, rule, actor, time, values })
            }
        ),
        (any::<u16>(), any::<bool>(), any::<u64>()).prop_map(|(peer, paused, bytes_per_second)| {
            let setting = LinkSetting { paused, bytes_per_second };
            Command::SetLink(RegionId(peer), setting)
        }),
        any_members().prop_map(Command::RecordMembers),
        any::<(u64, u64, String, bool)>().prop_map(|(version, id, text, is_drained)| {
            let addresses = Addresses { client: text.clone(), ..Addresses::default() };
            let node = RosterNode { directory: text, addresses, is_drained };
            let (nodes, removed) = ([(NodeId(id), node)].into(), [].into());
            Command::ChangeRoster(ChangeRoster(Roster {
                version,
                level: if is_drained { level::THIRD } else { 1 },
                shared_level: if is_drained { level::THIRD } else { 0 },
                next_id: id,
                nodes,
                removed,
                ..Roster::default()
            }))
        }),
        (any_members(), prop::collection::vec(any_actor(), 0..3)).prop_map(|(members, ended)| {
            Command::Close(Close { namespace: NamespaceId(4), members, ended })
        }),
        (any_actor(), any_vector(), any_members()).prop_map(|(local, known, members)| {
            let known = [(NamespaceId(1), known.clone()), (NamespaceId(16), known)].into();
            Command::StartOver(StartOver { local, known, members })
        }),
        prop::collection::vec((any_bytes(), any_actor(), 1u64..9), 0..3).prop_map(|writes| {
            let write = |(key, actor, seq)| (key, Dot { actor, seq });
            let writes = writes.into_iter().map(write).collect();
            Command::RemoveReviewed(RemoveReviewed { namespace: NamespaceId(7), writes })
        }),
        prop::collection::vec(any_entry(), 0..3).prop_map(|entries| {
            let namespace = NamespaceId(7);
            let entries = entries.iter().map(|entry| entry.position(namespace)).collect();
            Command::RemoveConflicts(RemoveConflicts { namespace, entries })
        }),
        (any_rule(), any_actor(), prop::collection::vec((any_bytes(), any::<u64>()), 0..3))
            .prop_map(|(rule, actor, keys)| {
                let key = |(key, since)| (key, HybridTime::from_bits(since));
                let keys = keys.into_iter().map(key).collect();
                let (namespace, time) = (NamespaceId(8), HybridTime::from_bits(78));
                Command::Settle(Settle { namespace, rule, actor, time, keys })
            }),
    ]
}

proptest! {
    #[test]
    fn a_write_is_decodable_exactly_if_its_command_is(
        write in any_extreme_write(), region: u16, incarnation: u32, time: u64,
    ) {
        let actor = Actor { region: RegionId(region), incarnation };
        let time = HybridTime::from_bits(time);
        let (bytes, is_decodable) = (write.to_command_bytes(actor, time), write.is_decodable());
        let command = Command::Write(Write { actor, time, ..write });
        prop_assert_eq!(&bytes, &command.to_bytes());
        prop_assert_eq!(Command::from_bytes(bytes).ok(), is_decodable.then_some(command));
    }

    #[test]
    fn batches_round_trip(level in 1u32..4, commands in prop::collection::vec(any_command(), 0..5)) {
        let encoded: Vec<Bytes> = commands.iter().map(Command::to_bytes).collect();
        let incarnation = commands.iter().rev().find_map(|command| match command {
            Command::StartOver(start) => Some(start.local),
            _ => None,
        });
        let bytes = encode_batch(level, 77, &encoded);
        let batch = Batch { level, branch: 77, commands };
        prop_assert_eq!(level_of_batch(&bytes), Ok(level));
        prop_assert_eq!(new_incarnation(&bytes), incarnation);
        prop_assert_eq!(decode_batch(bytes), Ok(batch));
    }

    #[test]
    fn truncated_batches_are_rejected_and_corrupted_ones_never_panic(
        command in any_command(), at in any::<prop::sample::Index>(), flip in 1u8..,
    ) {
        let bytes = encode_batch(2, 77, &[command.to_bytes()]);
        let at = at.index(bytes.len());
        prop_assert!(decode_batch(bytes.slice(..at)).is_err());
        let mut flipped = bytes.to_vec();
        flipped[at] ^= flip;
        let flipped = Bytes::from(flipped);
        let _ = new_incarnation(&flipped);
        let _ = decode_batch(flipped);
    }

    #[test]
    fn stored_results_round_trip(
        actor in any_actor(),
        seq in 1u64..9,
        context in any_vector(),
        conflict: bool,
        sum in any::<Option<i64>>(),
        checks in prop::collection::vec(0usize..128, 0..4),
        error in any_mutation_error(),
    ) {
        let time = HybridTime::from_bits(5);
        let dot = Dot { actor, seq };
        let results = vec![WriteResult { dot, time, context, conflict, sum }];
        let rejected = RejectedMutation { mutation: checks.len(), error };
        for answer in [
            Answer::Written { first: conflict.then_some(dot), results },
            Answer::ChecksFailed(checks),
            Answer::MutationRejected(rejected),
        ] {
            let result = RequestResult { executed_at: time, fingerprint: seq, answer, trail: None };
            prop_assert_eq!(RequestResult::from_bytes(result.to_bytes()), Ok(result));
        }
    }
}

#[test]
fn the_error_names_an_unknown_command() {
    let error = Command::from_bytes(Bytes::from_static(&[99])).unwrap_err();
    assert_eq!(error.to_string(), "command: unknown format version 99; upgrade this node");
}
