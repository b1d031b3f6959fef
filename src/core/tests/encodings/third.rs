//! The samples that need release level 3.

use tombolo_core::{
    Command, Content, NodeId, Rule, ShardId,
    annex::{AnnexChange, AnnexEntry, ChangeAnnex},
    bounded::restock::{Clearance, Restock},
    catalog::{Deletion, Namespace, Tenure},
    codec::Codec,
    command::{
        Answer, ChangeResults, ChangeRoster, Condition, Expire, Extent, OwnAddition, RequestResult,
        ResultsChange, Reverse, Trail, Write,
    },
    late::{LateIndex, LateWrite, Takeover},
    ledger::{Mark, MarkChange, Review, ReviewOutcome},
    level::THIRD,
    policy::{Epoch, EpochKind, Homes, NamespacePolicy, Recorded, Stage},
    record::Count,
    roster::{Hosts, Placement, Roster},
    split::{Position, Seal, Sealed, ShardTree, SplitDecision},
    typed::{Action, MutationError, RejectedMutation},
};

use super::{
    EU, LATER, NAMESPACE, REQUEST, Sample, TIME, US, data, dot, members, part, roster, sibling,
    vector, whole, write,
};

fn sample<T: Codec + PartialEq + std::fmt::Debug>(name: &str, value: &T) -> Sample {
    sample_at(3, name, value)
}

pub(super) fn sample_at<T: Codec + PartialEq + std::fmt::Debug>(
    level: u32,
    name: &str,
    value: &T,
) -> Sample {
    let bytes = part(|writer| value.encode(writer));
    assert_eq!(whole(bytes.clone(), T::decode).as_ref(), Ok(value));
    (format!("level {level}, {name}"), bytes, |bytes| {
        let value = whole(bytes, T::decode)?;
        Ok(part(|writer| value.encode(writer)))
    })
}

fn annexes() -> [Sample; 2] {
    let late =
        LateWrite { key: data("key"), sibling: sibling(130, Content::Tombstone), kept_at: LATER };
    let epoch = Epoch::ZERO.next(EpochKind::Forced, EU.region);
    let homes = Some(Homes([(data(""), US.region)].into()));
    let takeover = Takeover {
        epoch,
        cut: vector(),
        homes,
        ends: [(US, 9)].into(),
        examined: [(US, 8)].into_iter().collect(),
    };
    let index =
        LateIndex { takeovers: [(epoch, takeover.clone())].into(), lacking: vector(), bytes: 300 };
    let entries = vec![
        AnnexEntry::Secret(data("secret")),
        AnnexEntry::LedgerPruned(TIME),
        AnnexEntry::LateIndex(index),
        AnnexEntry::LateWrite(late.clone()),
        AnnexEntry::FencingCounter(300),
    ];
    let changes = [
        AnnexChange::CreateSecret(data("secret")),
        AnnexChange::NotePruned(TIME),
        AnnexChange::NoteTakeover(takeover, vector()),
        AnnexChange::KeepLate(vec![late]),
        AnnexChange::DropLate(vec![dot(EU, 130)]),
        AnnexChange::RaiseFencingCounter(300),
    ];
    let command = |change| {
        Command::ChangeAnnex(Box::new(ChangeAnnex { namespace: NAMESPACE, local: US, change }))
    };
    [sample("annex", &entries), sample("change annex", &changes.map(command).to_vec())]
}

fn results() -> Sample {
    let additions = vec![OwnAddition { share: 77, seq: 501, amount: -4 }];
    let trail = Some(Trail {
        namespace: NAMESPACE,
        stands_in: false,
        is_addition: true,
        duplicates: vec![dot(EU, 129)],
        additions,
        spread: tombolo_core::codec::Added(None),
    });
    let answer =
        Answer::MutationRejected(RejectedMutation { mutation: 2, error: MutationError::Absent });
    let result = RequestResult { executed_at: TIME, fingerprint: 0xf1f2, answer, trail };
    let reverse = Reverse {
        requests: vec![REQUEST],
        shares: vec![data("share")],
        stable: 400,
        members: members(),
    };
    let changes = [ResultsChange::Keep(vec![(REQUEST, result)]), ResultsChange::Reverse(reverse)];
    let command = |change| {
        Command::ChangeResults(Box::new(ChangeResults {
            namespace: NAMESPACE,
            rule: Rule::Counter,
            local: US,
            time: TIME,
            change,
        }))
    };
    sample("change results", &changes.map(command).to_vec())
}

fn parts_of_writes() -> [Sample; 4] {
    let clearance = Clearance { version: 4, members: members(), upto: 300 };
    let restock = Restock { amount: 10, increase: 7, clearance: clearance.clone() };
    let actions = vec![
        Action::Restock(Box::new(restock)),
        Action::Confirm(Box::new(clearance)),
        Action::Touch,
    ];
    let conditions = vec![
        Condition::OnlySeen,
        Condition::Unchanged(vector(), TIME),
        Condition::FieldCurrent(vector(), vec![data("field")]),
    ];
    let contents = vec![
        Content::CounterDeadline { since: 500, expire: LATER },
        Content::CounterTombstone {
            accounts: Vec::new(),
            count: Count { since: 500, total: -2 },
            upto: 650,
            is_expiry: true,
        },
    ];
    let write =
        |extent| Write { extent, checks: vec![], operations: vec![], mutations: vec![], ..write() };
    let writes = vec![write(Extent::Large(300)), write(Extent::Oversized(300))];
    [
        sample("actions", &actions),
        sample("conditions", &conditions),
        sample("contents", &contents),
        sample("extents", &writes),
    ]
}

pub(super) fn samples() -> Vec<Sample> {
    let expire = Expire {
        namespace: NAMESPACE,
        rule: Rule::Set,
        actor: EU,
        time: TIME,
        values: vec![(data("key"), dot(US, 300))],
    };
    let roster = Roster {
        level: THIRD,
        shared_level: THIRD,
        skipped_ids: [NodeId(5)].into(),
        placement: placement(),
        split: Some(SplitDecision::fixed_at(ShardTree::new(3), 384)),
        ..roster()
    };
    let mark =
        Mark { reopenings: 3, review: Some(Review { outcome: ReviewOutcome::Kept, time: TIME }) };
    let tenure = Tenure {
        term: 300,
        home: EU,
        is_chosen: true,
        is_open: false,
        is_forced: true,
        is_ended: false,
    };
    let others = [
        results(),
        sample("expire", &Command::Expire(expire)),
        sample("roster", &Command::ChangeRoster(ChangeRoster(roster))),
        sample("marks", &vec![MarkChange::Reopen, MarkChange::Merge(mark)]),
        sample("tenure", &tenure),
        sample("deletion", &Deletion { namespace: NAMESPACE, name: "gone".into(), time: TIME }),
    ];
    annexes().into_iter().chain(parts_of_writes()).chain(others).chain(splits()).collect()
}

fn splits() -> [Sample; 3] {
    let seal = Seal {
        tree: ShardTree::new(3),
        shard: ShardId(300),
        rules: [(NAMESPACE, Rule::Map)].into(),
    };
    let policy = NamespacePolicy::initial(&Namespace::default_namespace());
    let policies = [(NAMESPACE, Recorded::new(policy, US, Stage::Holding))].into();
    [
        sample("seal", &Command::from(seal.clone())),
        sample("sealed", &Sealed { seal, members: members(), policies }),
        sample("position", &Position { index: 111, count: 192 }),
    ]
}

fn placement() -> Placement {
    let hosts = Hosts { present: [NodeId(6)].into(), next: Some([NodeId(7)].into()), since: 299 };
    Placement {
        replicas: 3,
        is_paused: true,
        catalog: Some(ShardId(2)),
        shards: [(ShardId(300), hosts)].into(),
        zones: [(NodeId(7), "b".to_owned())].into(),
        leaving: [NodeId(7)].into(),
        last_moves: [(NodeId(7), 299)].into(),
    }
}
