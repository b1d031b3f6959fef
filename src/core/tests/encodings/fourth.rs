//! The samples that need release level 4.

use tombolo_core::{
    Change, Command, Rule,
    annex::{AnnexChange, AnnexEntry},
    catalog::Namespace,
    codec::Added,
    command::{Advance, Answer, Compare, Merge, Regain, Spread, Write},
    commit::{Attempt, Marks, Part, Prepared, Step, Verdict},
    integrity::{ChangeIntegrity, Integrity, IntegrityChange, Loss},
    level::FOURTH,
    repair::Recall,
    request::RequestKey,
    roster::Roster,
    split::{Position, ShardTree, SplitDecision},
    staging::Basis,
};

use super::{
    EU, NAMESPACE, REQUEST, Sample, TIME, US, branches, diffs, roster, third::sample_at, vector,
};

pub(super) fn samples() -> [Sample; 11] {
    let (namespace, rule, local, source, time) = (NAMESPACE, Rule::Map, US, EU, TIME);
    let loss = Loss { leaves: [7, 300].into(), frontier: vector(), is_compared: true };
    let integrity = Integrity {
        forgotten: vector(),
        confirmed: [(EU, vector())].into(),
        loss: Some(loss.clone()),
    };
    let change =
        |change| Command::ChangeIntegrity(Box::new(ChangeIntegrity { namespace, local, change }));
    let (since, source_frontier, forgotten) = (vector(), vector(), Added(Some(vector())));
    let commands = [
        Command::Compare(Compare { scrubs: true }),
        Command::Regain(Regain(Merge {
            namespace,
            rule,
            local,
            source,
            time,
            source_frontier: vector(),
            diffs: diffs(),
        })),
        Command::Advance(Advance {
            forgotten,
            namespace,
            rule,
            local,
            source,
            time,
            since,
            source_frontier,
            branches: branches(),
        }),
        change(IntegrityChange::Confirm(integrity.confirmed.clone())),
        change(IntegrityChange::Compared(loss, vector())),
        change(IntegrityChange::AcceptLoss),
    ];
    let recall = Added(Some(Recall { by_receiver: true, by_source: false, is_active: true }));
    let basis = Basis { recall, rule, applied: vector(), source_frontier: vector() };
    let split =
        SplitDecision { tree: ShardTree::new(3), count: 12, fixed: 6, peak: 384, round: 300 };
    let request = Some(RequestKey { id: REQUEST, fingerprint: 0xf1f2 });
    let part = Change { commit: vec![7, u64::MAX], ..super::change(request) };
    [
        sample_at(4, "commands", &commands.map(|it| it.to_bytes()).to_vec()),
        sample_at(4, "integrity", &integrity),
        sample_at(4, "basis", &basis),
        sample_at(
            4,
            "begin a child",
            &vec![Command::BeginChild(Position { index: 2, count: 4 }).to_bytes()],
        ),
        sample_at(4, "roster", &Roster { level: FOURTH, split: Some(split), ..roster() }),
        sample_at(4, "change of a part", &part.to_bytes()),
        sample_at(4, "spread", &Added(Some(Spread { hashes: part.commit, is_confirmed: true }))),
        sample_at(
            4,
            "forgotten commits",
            &(AnnexEntry::CommitsForgotten(TIME), AnnexChange::NoteForgotten(TIME)),
        ),
        sample_at(4, "steps", &steps().map(|it| Command::Step(Box::new(it)).to_bytes()).to_vec()),
        sample_at(4, "prepared part", &Prepared { part: commit_part(), decider: 9, number: 300 }),
        sample_at(4, "marks of commits", &Marks { floor: TIME, steps: 300 }),
    ]
}

fn commit_part() -> Part {
    Part {
        hash: 7,
        write: Write { actor: US, time: TIME, ..Write::new(&Namespace::system()[0]) },
        checked_at: TIME,
        request: RequestKey { id: REQUEST, fingerprint: 0xf1f2 },
        written: vec![7, u64::MAX],
        checks: vec![1],
        mutations: vec![2, 300],
    }
}

fn steps() -> [Step; 6] {
    let (attempt, part) = (Attempt { time: TIME, number: 300 }, Box::new(commit_part()));
    let failure = Some(Answer::ChecksFailed(vec![1]));
    [
        Step::Prepare { attempt, part: part.clone(), decider: 9 },
        Step::Decide { attempt, part, verdict: Verdict::Aborted, failure },
        Step::Finish { attempt, verdict: Verdict::Committed([(7, 300)].into()), time: TIME },
        Step::Resolve(attempt),
        Step::Forget(vec![attempt]),
        Step::Confirm(REQUEST),
    ]
}
