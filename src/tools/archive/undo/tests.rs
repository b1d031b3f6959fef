//! Compares an undo with the same schedule without the bad writes.

mod twins;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tombolo_backup::Target;
use tombolo_core::{
    Content, HybridTime, ShardState as _, VersionVector,
    command::{Operation, Write},
    document::{Document, Edit, Nodes},
    element::{Element, user_key},
    record::Reversal,
    stamp::Purpose,
    typed::{Action, Assembly, Mutation},
};
use tombolo_proto::v1::{self, operation, write};

use self::twins::{Request, send};
use super::{history::Data, *};
use crate::{
    base::Base,
    spool::Spool,
    testing::{NS, START_MS, World, account, map, sized},
};

const KEYS: [&str; 2] = ["a", "d"];

/// Each step applies or cancels the plan for a user. That of `bad` has the id 1.
fn plans(steps: &[(&str, bool)]) -> KnownPlans {
    let mut plans = KnownPlans::default();
    for &(user, is_applied) in steps {
        plans.add(
            1 + u64::from(user != "bad"),
            Filter { users: vec![user.to_owned()], ..Filter::default() },
            is_applied,
        );
    }
    plans
}

/// What a pass in region 0 reads, after an empty backup.
fn data(world: &World) -> Data {
    let (base, records) = (Base { map: map(), cuts: BTreeMap::new() }, Spool::new().unwrap());
    Data {
        namespace: NS,
        rule: world.rule,
        base,
        begun: 0,
        from: 0,
        records,
        log: world.log(0),
        horizons: BTreeMap::new(),
        now: world.time(),
    }
}

/// The reading half of a pass in region 0, for the plan with this id.
fn analyse(world: &World, plans: &KnownPlans, own: u64, erased: Option<u64>) -> Analysis {
    let erased = erased.or(world.erased);
    Analysis::new(&mut data(world), (plans, own), &|_| erased, &Target::open("unused").unwrap())
        .unwrap()
}

/// Makes a pass, and returns the number of keys that it has written. `meanwhile` runs before each group, and says whether
/// the group is written.
fn pass(
    world: &mut World,
    plans: &KnownPlans,
    own: u64,
    mut meanwhile: impl FnMut(&mut World) -> bool,
) -> usize {
    let purpose = plans.purpose();
    let (groups, mut count) =
        (Vec::from_iter(analyse(world, plans, own, None).groups().unwrap().map(Result::unwrap)), 0);
    let read = world.clone();
    for group in groups {
        let is_checked = |repair: &&Repair| repair.siblings.is_some() || repair.check.is_some();
        if !meanwhile(world)
            || group
                .iter()
                .filter(is_checked)
                .any(|it| records(world, 0, &it.key) != records(&read, 0, &it.key))
        {
            continue;
        }
        count += group.len();
        let contexts =
            Vec::from_iter(group.iter().map(|repair| {
                context(world, 0, &repair.key).filter(|_| repair.siblings.is_some())
            }));
        for step in 0..group.iter().map(|repair| repair.steps.len()).max().unwrap() {
            let mut write = world.by("admin", purpose);
            for (repair, context) in group.iter().zip(&contexts) {
                repair
                    .steps
                    .get(step)
                    .into_iter()
                    .for_each(|step| add_step(&mut write, step, context.clone()));
            }
            world.write(0, &write);
        }
    }
    count
}

/// Repeats passes until nothing differs, and returns the keys that are left.
fn finish(world: &mut World, plans: &KnownPlans, own: u64) -> Vec<Bytes> {
    for _ in 0..4 {
        world.settle();
        if pass(world, plans, own, |_| true) == 0 {
            return analyse(world, plans, own, None)
                .findings
                .left
                .into_iter()
                .flat_map(|left| left.keys)
                .collect();
        }
    }
    panic!("the undo does not end");
}

fn document(text: &[u8]) -> Document {
    Document::parse(b"a", text).unwrap()
}

fn edit(edit: Edit) -> Action {
    Action::Document(Box::new(Edit { restates: true, ..edit }))
}

/// As the server decodes a write.
fn add_step(write: &mut Write, step: &v1::Write, context: Option<VersionVector>) {
    let deadline = |time: prost_types::Timestamp| {
        HybridTime::new(millis(time.try_into().unwrap()), 0).unwrap()
    };
    let (key, expire) = (
        step.key.clone(),
        step.expiration.map(|it| {
            if let write::Expiration::ExpireTime(at) = it { deadline(at) } else { unreachable!() }
        }),
    );
    let mutation = |path: &[String], action, expire| Mutation {
        key: key.clone(),
        path: path.iter().cloned().map(Bytes::from).collect(),
        action,
        context: None,
        expire,
    };
    match (step.action.clone().unwrap(), write.rule) {
        (
            write::Action::Put(v1::Value { kind: Some(v1::value::Kind::Data(data)), .. }),
            Rule::Json,
        ) => {
            write.mutations.push(mutation(&[], edit(Edit::put(document(&data))), expire));
        }
        (write::Action::Put(v1::Value { kind: Some(v1::value::Kind::Data(data)), .. }), _) => {
            write.operations.push(Operation {
                key,
                content: Content::Value { data, expire },
                context,
            });
        }
        (write::Action::Delete(_), Rule::Json) => {
            write.mutations.push(mutation(&[], Action::Clear, None))
        }
        (write::Action::Delete(_), _) => {
            write.operations.push(Operation { key, content: Content::Tombstone, context })
        }
        (write::Action::Mutate(v1::Mutation { operations }), _) => {
            for v1::Operation { field_path, action, expiration } in operations {
                let action = match action.unwrap() {
                    operation::Action::CounterAdd(amount) => Action::Add(amount),
                    operation::Action::SetAdd(set) => Action::Insert(set.elements[0].clone()),
                    operation::Action::SetRemove(set) => Action::Remove(set.elements[0].clone()),
                    operation::Action::Assign(data) => Action::Assign(data),
                    operation::Action::Enable(is_on) => {
                        if is_on {
                            Action::Enable
                        } else {
                            Action::Disable
                        }
                    }
                    operation::Action::Delete(_) => Action::Clear,
                    operation::Action::MergePatch(text) => edit(Edit::patch(document(&text))),
                    other => panic!("{other:?}"),
                };
                let expire = expiration.map(|it| {
                    if let operation::Expiration::ExpireTime(at) = it {
                        deadline(at)
                    } else {
                        unreachable!()
                    }
                });
                write.mutations.push(mutation(&field_path, action, expire));
            }
        }
        other => panic!("{other:?}"),
    }
}

fn records(world: &World, region: usize, key: &[u8]) -> Vec<(Bytes, tombolo_core::Record)> {
    let all = world
        .state(region, key)
        .records_in(NS)
        .filter(|(stored, _)| user_key(world.rule, stored) == key);
    all.map(|(stored, record)| (stored.clone(), record.clone())).collect()
}

fn context(world: &World, region: usize, key: &[u8]) -> Option<VersionVector> {
    Some(
        records(world, region, key)
            .pop()
            .map(|(_, record)| record.context().clone())
            .unwrap_or_default(),
    )
}

/// What a reader sees.
fn read(world: &World, region: usize, key: &str) -> String {
    let (records, now) = (records(world, region, key.as_bytes()), world.time());
    let (mut nodes, mut assembly) =
        (Nodes::default().at_time(now), Assembly::default().at_time(now));
    match world.rule {
        Rule::Lww | Rule::Siblings => {
            let values =
                records.iter().flat_map(|(_, record)| record.live_at(now)).map(|(_, value)| value);
            format!("{:?}", std::collections::BTreeSet::from_iter(values))
        }
        Rule::Json => {
            records.iter().for_each(|(key, record)| nodes.add(key, record));
            format!(
                "{} {:?}",
                String::from_utf8_lossy(&nodes.document().to_text()),
                nodes.deadline().map(HybridTime::physical_ms)
            )
            .replace(" None", "")
        }
        _ => {
            records
                .iter()
                .for_each(|(key, record)| assembly.add(&Element::from_key(key).unwrap(), record));
            format!("{:?}", assembly.finish())
        }
    }
}

fn change(
    world: &World,
    user: &'static str,
    key: &'static str,
    (path, action): (&[&'static str], Action),
    ttl_ms: Option<u64>,
) -> Write {
    let (key, expire) =
        (Bytes::from(key), ttl_ms.and_then(|ttl| HybridTime::new(world.now + ttl, 0)));
    let mut write = world.by(user, Purpose::Request);
    match (world.rule.is_typed(), action) {
        (true, action) => write.mutations.push(Mutation {
            key,
            path: path.iter().copied().map(Bytes::from).collect(),
            action,
            context: None,
            expire,
        }),
        (false, Action::Assign(data)) => write.operations.push(Operation {
            key,
            content: Content::Value { data, expire },
            context: None,
        }),
        (false, _) => {
            write.operations.push(Operation { key, content: Content::Tombstone, context: None })
        }
    }
    write
}

#[test]
fn an_undo_and_its_cancellation_keep_the_sum_of_accounts() {
    const ACCOUNTS: usize = 10;
    let (mut written, mut left) = (0, 0);
    let seeds = sized(8, 400);
    for seed in 0..seeds {
        let (mut world, random) = (World::new(Rule::Lww), &mut StdRng::seed_from_u64(seed));
        for _ in 0..8 {
            world.now += 1000;
            world.transfer(
                random.random_range(0..3),
                ["app", "bad", "worse"].choose(random).unwrap(),
                ACCOUNTS,
                random,
            );
            world.settle();
        }
        let mut taken = Vec::new();
        let first = if seed % 2 == 0 { ["bad", "worse"] } else { ["worse", "bad"] };
        let steps =
            [("bad", true), ("bad", true), ("worse", true), (first[0], false), (first[1], false)];
        for (step, next) in steps.into_iter().enumerate() {
            taken.push(next);
            let (users, own) = (&taken, 1 + u64::from(next.0 != "bad"));
            world.now += 1000;
            let count = pass(&mut world, &plans(users), own, |_| true);
            assert!(
                step != 1 || count == 0,
                "seed {seed}: a later transfer has changed what the undo does"
            );
            (written, left) =
                (written + count, left + finish(&mut world, &plans(users), own).len());
            assert_eq!(
                (0..ACCOUNTS).map(|number| world.balance(1, &account(number))).sum::<i64>(),
                0,
                "seed {seed}, step {step}"
            );
            world.now += 1000;
            world.transfer(
                0,
                if step < 2 && seed % 3 == 0 { "worse" } else { "app" },
                ACCOUNTS,
                random,
            );
        }
    }
    assert!(written.min(left) as u64 > seeds * 5 / 2, "{written} {left}");
}

/// What [`undone`] returns for a key that is listed.
const LEFT: &str = "left";

/// Runs writes of one key, a second apart, and undoes those of `bad` a minute later.
fn undone(rule: Rule, writes: Vec<(&'static str, Action, Option<u64>)>) -> String {
    let mut world = World::new(rule);
    for (user, action, ttl_ms) in writes {
        world.now += 1000;
        assert!(send(&mut world, 0, &Request { user, key: "a", path: &[], action, ttl_ms }, None));
    }
    world.now += 60_000;
    match finish(&mut world, &plans(&[("bad", true)]), 1).is_empty() {
        true => read(&world, 1, "a"),
        false => LEFT.to_owned(),
    }
}

#[test]
fn a_key_is_listed_if_bad_siblings_have_pushed_a_good_one_out() {
    let mut world = World::new(Rule::Siblings);
    for user in ["app"].into_iter().chain(["bad"; 15]).chain(["app"]) {
        world.now += 1000;
        let value = Action::Assign(world.now.to_string().into());
        let mut write = change(&world, user, "a", (&[], value), None);
        write.operations[0].context = Some(VersionVector::new());
        world.write(0, &write);
    }
    assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1), ["a"]);
}

#[test]
fn values_keep_their_own_deadlines() {
    let (value, patch) = (
        |text: &'static str| Action::Assign(text.into()),
        |text: &str| edit(Edit::patch(document(text.as_bytes()))),
    );
    assert_eq!(
        undone(Rule::Lww, vec![("app", value("old"), Some(5000)), ("bad", value("bad"), None)]),
        "{}"
    );
    assert_eq!(
        undone(Rule::Lww, vec![("app", value("old"), None), ("bad", value("old"), Some(5000))]),
        r#"{b"old"}"#
    );
    let touched = vec![
        ("app", Action::Add(15), None),
        ("bad", Action::Touch, Some(5000)),
        ("app", Action::Add(2), None),
    ];
    assert_eq!(undone(Rule::Counter, touched), "[Counter(17)]");
    for ttl_ms in [5000, 500_000] {
        let patched = vec![
            ("app", patch(r#"{"f":1}"#), None),
            ("bad", patch(r#"{"f":2}"#), Some(ttl_ms)),
            ("app", patch(r#"{"g":3}"#), None),
        ];
        assert_eq!(undone(Rule::Json, patched), r#"{"f":1,"g":3}"#);
    }
}

#[test]
fn good_additions_keep_their_own_time_to_live_instead_of_a_bad_one() {
    let add = |user, amount, ttl_ms| (user, Action::Add(amount), ttl_ms);
    let later = vec![add("bad", 1000, Some(5000)), add("app", 1, None)];
    let all = [vec![add("app", 10, None)], later.clone()].concat();
    assert_eq!(undone(Rule::Counter, all), "[Counter(11)]");
    assert_eq!(undone(Rule::Counter, later), "[Counter(1)]");
    let expiring =
        vec![add("app", 10, None), add("bad", 1000, Some(500_000)), add("app", 1, Some(5000))];
    assert_eq!(undone(Rule::Counter, expiring), "[]", "the bad deadline has hidden its own");
}

#[test]
fn a_good_touch_keeps_the_good_value_instead_of_the_bad_one() {
    let put = |user: &'static str| (user, Action::Assign(user.into()), None);
    let writes = vec![put("app"), put("bad"), ("app", Action::Touch, Some(500_000))];
    assert_eq!(undone(Rule::Lww, writes.clone()), r#"{b"app"}"#);
    assert_eq!(undone(Rule::Siblings, writes), LEFT);
}

#[test]
fn a_deletion_with_a_context_that_finds_no_value_keeps_the_key_deleted() {
    for (is_read_early, is_collected) in
        [(true, false), (false, false), (true, true), (false, true)]
    {
        let mut world = World::new(Rule::Lww);
        let request = |user, action| Request { user, key: "a", path: &[], action, ttl_ms: None };
        send(&mut world, 0, &request("app", Action::Assign("secret".into())), None);
        let early = context(&world, 0, b"a");
        world.now += 1000;
        send(&mut world, 0, &request("bad", Action::Clear), None);
        if is_collected {
            world.states[0].iter_mut().for_each(|state| state.remove_record(NS, &Bytes::from("a")));
        }
        let read_context = if is_read_early { early } else { context(&world, 0, b"a") };
        world.now += 1000;
        assert!(send(&mut world, 0, &request("app", Action::Clear), read_context));

        // An empty context may also be older than the value.
        let is_in_doubt = is_collected && !is_read_early;
        assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1).len(), usize::from(is_in_doubt));
        assert_eq!(read(&world, 0, "a"), "{}", "{is_read_early}, {is_collected}");
    }
}

#[test]
fn a_deletion_with_a_context_deletes_exactly_what_its_client_has_read() {
    let cases = [
        (Rule::Lww, Action::Clear, None),
        (Rule::Siblings, Action::Clear, None),
        (Rule::Lww, Action::Assign("bad".into()), Some(1)),
    ];
    for ((rule, bad, ttl_ms), is_outdated) in
        cases.iter().flat_map(|case| [(case, false), (case, true)])
    {
        let mut world = World::new(*rule);
        let request = |user, action| Request { user, key: "a", path: &[], action, ttl_ms: None };
        send(&mut world, 0, &request("app", Action::Assign("read".into())), None);
        let read_context = context(&world, 0, b"a");
        if is_outdated {
            send(&mut world, 0, &request("app", Action::Assign("unread".into())), None);
        }
        send(&mut world, 0, &Request { ttl_ms: *ttl_ms, ..request("bad", bad.clone()) }, None);
        world.now += 1000;
        assert!(send(&mut world, 0, &request("app", Action::Clear), read_context));

        assert!(finish(&mut world, &plans(&[("bad", true)]), 1).is_empty());
        let expected = if is_outdated { r#"{b"unread"}"# } else { "{}" };
        assert_eq!(read(&world, 1, "a"), expected, "{rule:?}, {bad:?}");
    }
}

#[test]
fn the_reversal_of_a_repeated_addition_shares_the_fate_of_that_addition() {
    // The bad addition is the third write, and its change begins with the second. A reversal can also name just the start.
    for (added_seq, expected) in [(3, Some("11")), (2, Some("11")), (1, None)] {
        let mut world = World::new(Rule::Counter);
        let add = |world: &World, user, amount| {
            change(world, user, "a", (&[], Action::Add(amount)), None)
        };
        world.write(0, &add(&world, "app", 11));
        let mut bad = add(&world, "bad", 1000);
        bad.mutations.insert(0, Mutation { action: Action::Clear, ..bad.mutations[0].clone() });
        bad.mutations[0].context = Some(VersionVector::new());
        world.write(0, &bad);
        world.write(0, &add(&world, "bad", 5));
        world.write(0, &add(&world, "app", -1000));
        let (.., last) = world.logs[0].last_mut().unwrap();
        last.stamp.as_mut().unwrap().purpose = Purpose::Upkeep;
        let Content::Count { reversals, .. } = &mut last.deltas[0].sibling.content else {
            panic!()
        };
        reversals.push(Reversal { added_seq, seq: last.first_seq, amount: 1000 });

        let mut analysis = analyse(&world, &plans(&[("bad", true)]), 1, None);
        let future =
            analysis.groups().unwrap().flat_map(Result::unwrap).find_map(|repair| repair.future);
        assert_eq!(future, expected.map(Bytes::from), "{added_seq}");
        assert_eq!(analysis.findings.left.len(), usize::from(expected.is_none()));
    }
}

#[test]
fn without_intents_a_later_removal_leaves_a_set_only_if_a_good_element_is_missing() {
    for (bad, left) in [(Action::Insert("z".into()), 0), (Action::Remove("x".into()), 1)] {
        let mut world = World::new(Rule::Set);
        world.has_intents = false;
        let good = ["x", "y"].map(|member| ("app", Action::Insert(member.into())));
        for (user, action) in
            good.into_iter().chain([("bad", bad), ("app", Action::Remove("y".into()))])
        {
            world.write(0, &change(&world, user, "a", (&[], action), None));
        }
        assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1).len(), left);
        assert_eq!(read(&world, 0, "a"), ["[Set([b\"x\"])]", "[]"][left]);
    }
}

#[test]
fn a_document_with_many_later_patches_is_repaired() {
    let patch = |user, text: String| (user, edit(Edit::patch(document(text.as_bytes()))), None);
    let mut writes = vec![patch("app", r#"{"f":1}"#.into()), patch("bad", r#"{"f":null}"#.into())];
    // Enough to merge the versions of its nodes.
    writes.extend((1..=150).map(|number| patch("app", format!(r#"{{"g":{number}}}"#))));
    assert_eq!(undone(Rule::Json, writes.clone()), r#"{"f":1,"g":150}"#);

    writes.truncate(2);
    writes.push(patch("app", r#"{"f":null,"g":1}"#.into()));
    assert_eq!(undone(Rule::Json, writes), LEFT, "its writes do not show which field it removes");
}

#[test]
fn a_document_stays_what_a_good_put_has_made_it() {
    let put = |user, text: &str| (user, edit(Edit::put(document(text.as_bytes()))), None);
    let old = put("app", r#"{"f":1,"g":1}"#);
    for (bad, later, expected) in [
        (r#"{"f":2,"g":1}"#, r#"{"f":2,"g":3}"#, LEFT),
        (r#"{"f":1}"#, r#"{"f":3}"#, r#"{"f":3}"#),
        (r#"{"f":2,"g":1}"#, r#"{"f":3,"g":1}"#, r#"{"f":3,"g":1}"#),
    ] {
        let writes = vec![old.clone(), put("bad", bad), put("app", later)];
        assert_eq!(undone(Rule::Json, writes), expected, "{bad}, {later}");
    }
    let later = r#"{"f":2,"g":3,"n":null}"#;
    let writes = vec![put("bad", r#"{"f":2,"n":null}"#), put("app", later)];
    assert_eq!(undone(Rule::Json, writes), later, "it would have created the document");
}

#[test]
fn an_erased_value_does_not_return() {
    for (rule, old) in [
        (Rule::Lww, Action::Assign("old".into())),
        (Rule::Set, Action::Insert("old".into())),
        (Rule::Counter, Action::Add(5)),
    ] {
        let mut world = World::new(rule);
        world.write(0, &change(&world, "app", "a", (&[], old), None));
        world.now += 2000;
        world.write(0, &change(&world, "bad", "a", (&[], Action::Clear), None));
        let keys = |erased| analyse(&world, &plans(&[("bad", true)]), 1, erased).findings.keys;
        assert_eq!(
            [None, Some(START_MS - 1), Some(START_MS + 1000), Some(START_MS + 3000)].map(keys),
            [1, 1, 0, 0]
        );
    }
}

#[test]
fn an_erased_value_does_not_return_if_the_clock_of_its_writer_was_ahead() {
    for (rule, old) in [(Rule::Lww, Action::Assign("old".into())), (Rule::Counter, Action::Add(5))]
    {
        let mut world = World::new(rule);
        world.now += 60_000;
        world.write(0, &change(&world, "app", "a", (&[], old), None));
        world.now = START_MS + 2000;
        world.write(0, &change(&world, "bad", "a", (&[], Action::Clear), None));
        let repaired_and_listed = |erased| {
            let findings = analyse(&world, &plans(&[("bad", true)]), 1, erased).findings;
            (findings.keys, findings.left.len())
        };
        assert_eq!([None, Some(START_MS + 3000)].map(repaired_and_listed), [(1, 0), (0, 1)]);
    }
}

#[test]
fn a_later_entry_returns_although_the_erasure_has_deleted_an_earlier_one_after_it() {
    let mut world = World::new(Rule::Set);
    let write = |world: &mut World, user, action| {
        world.write(0, &change(world, user, "a", (&[], action), None));
        world.now += 100;
    };
    write(&mut world, "app", Action::Insert("old".into()));
    world.erased = Some(world.now - 50);
    write(&mut world, "app", Action::Insert("new".into()));
    world.erase(0, &"a".into());
    write(&mut world, "bad", Action::Clear);
    assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1).len(), 0);
    assert_eq!(read(&world, 0, "a"), r#"[Set([b"new"])]"#);
}

#[test]
fn a_good_addition_stays_whose_clock_was_set_back_long_after_an_erasure() {
    let mut world = World::new(Rule::Counter);
    world.erased = Some(START_MS - 60_000);
    for (user, amount) in [("app", 100), ("bad", 5), ("app", 20)] {
        world.write(0, &change(&world, user, "a", (&[], Action::Add(amount)), None));
        world.skew[0] = -3_600_000;
    }
    assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1).len(), 0);
    assert_eq!(read(&world, 0, "a"), "[Counter(120)]");
}

/// As a follower reads them that is behind the erasure.
fn erase_logged_additions(world: &mut World, key: &Bytes) {
    for (.., change) in world.logs.iter_mut().flatten() {
        let is_erased = |delta: &&tombolo_core::record::Delta| {
            user_key(Rule::Counter, &delta.key) == key && delta.sibling.content.is_present()
        };
        let seqs = Vec::from_iter(
            change.deltas.iter().filter(is_erased).map(|delta| delta.sibling.dot.seq),
        );
        change.erase(&seqs, tombolo_core::erasure::Erased::Values);
    }
}

#[test]
fn erased_additions_do_not_keep_the_other_key_of_their_commits_from_being_undone() {
    let mut world = World::new(Rule::Counter);
    for user in ["bad", "app", "bad"] {
        let mut write = change(&world, user, "a", (&[], Action::Add(1)), None);
        write.mutations.extend(change(&world, user, "b", (&[], Action::Add(1)), None).mutations);
        world.write(0, &write);
    }
    world.erased = Some(world.now);
    world.now += 10;
    world.erase(0, &"a".into());
    world.settle();
    erase_logged_additions(&mut world, &"a".into());
    let erased = |key: &[u8]| world.erased.filter(|_| key == b"a");
    let (plans, target) = (plans(&[("bad", true)]), Target::open("unused").unwrap());
    let findings =
        Analysis::new(&mut data(&world), (&plans, 1), &erased, &target).unwrap().findings;
    assert_eq!((findings.keys, findings.left.len()), (1, 0));
}

#[test]
fn a_counter_is_listed_if_a_bad_addition_continues_a_total_that_the_archive_lacks() {
    let mut world = World::new(Rule::Counter);
    world.write(0, &change(&world, "app", "a", (&[], Action::Add(100)), None));
    world.erased = Some(world.now);
    erase_logged_additions(&mut world, &"a".into());
    world.now += 10_000;
    world.write(0, &change(&world, "bad", "a", (&[], Action::Add(5)), None));
    let findings = analyse(&world, &plans(&[("bad", true)]), 1, None).findings;
    assert_eq!((findings.keys, findings.left.len()), (0, 1));
}

#[test]
fn an_erased_entry_that_a_clock_has_dated_later_does_not_return() {
    // The erasure deletes another entry, or nothing.
    for has_other in [true, false] {
        let mut world = World::new(Rule::Set);
        if has_other {
            world.write(0, &change(&world, "app", "a", (&[], Action::Insert("y".into())), None));
        }
        world.skew[1] = 3_600_000;
        for (user, action) in
            [("app", Action::Insert("x".into())), ("bad", Action::Remove("x".into()))]
        {
            world.write(1, &change(&world, user, "a", (&[], action), None));
        }
        world.settle();
        world.erased = Some(world.now);
        world.now += 5;
        world.erase(0, &"a".into());
        assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1), ["a"]);
        assert!(!read(&world, 0, "a").contains('x'));
    }
}

#[test]
fn a_map_is_listed_if_an_addition_continues_a_total_that_was_erased_with_another_field() {
    let mut world = World::new(Rule::Map);
    let add = |world: &World, user, amount| {
        change(world, user, "a", (&["visits"], Action::Add(amount)), None)
    };
    let mut first = add(&world, "app", 100);
    first.mutations.extend(
        change(&world, "app", "a", (&["name"], Action::Assign("ada".into())), None).mutations,
    );
    world.write(0, &first);
    world.erased = Some(world.now);
    erase_logged_additions(&mut world, &"a".into());
    world.now += 10_000;
    for (user, amount) in [("app", 5), ("bad", 1)] {
        world.write(0, &add(&world, user, amount));
    }
    let findings = analyse(&world, &plans(&[("bad", true)]), 1, None).findings;
    assert_eq!((findings.keys, findings.left.len()), (0, 1));
}

#[test]
fn an_addition_stays_that_is_concurrent_with_the_erasure_of_a_misdated_one() {
    let mut world = World::new(Rule::Counter);
    world.skew[1] = 3_600_000;
    world.write(1, &change(&world, "app", "a", (&[], Action::Add(100)), None));
    world.settle();
    let erased = world.now;
    world.now += 5;
    world.write(0, &change(&world, "app", "a", (&[], Action::Add(7)), None));
    world.erased = Some(erased + 2 * 3_600_000);
    world.erase(2, &"a".into());
    world.erased = Some(erased);
    world.settle();
    world.write(0, &change(&world, "bad", "a", (&[], Action::Add(5)), None));
    assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1).len(), 0);
    assert_eq!(read(&world, 0, "a"), "[Counter(7)]");
}

#[test]
fn the_erasure_of_one_key_of_a_commit_does_not_keep_the_other_from_being_undone() {
    let mut world = World::new(Rule::Lww);
    world.transfer(0, "bad", 2, &mut StdRng::seed_from_u64(1));
    world.now += 2000;
    world.erase(0, &account(0));

    assert!(finish(&mut world, &plans(&[("bad", true)]), 1).is_empty());
    assert_eq!([0, 1].map(|number| world.balance(0, &account(number))), [0, 0]);
}

#[test]
fn a_prefix_that_divides_a_commit_leaves_it_unless_its_keys_are_judged_separately() {
    let mut world = World::new(Rule::Lww);
    world.transfer(0, "bad", 2, &mut StdRng::seed_from_u64(1));
    let outcome = |by_key| {
        let mut plans = KnownPlans::default();
        plans.add(1, Filter { prefix: account(0).to_vec(), by_key, ..Filter::default() }, true);
        let Findings { keys, left, .. } = analyse(&world, &plans, 1, None).findings;
        (keys, Vec::from_iter(left.into_iter().map(|left| left.keys.len())))
    };
    assert_eq!([false, true].map(outcome), [(0, vec![2]), (1, Vec::new())]);
}

#[test]
fn a_write_that_is_stamped_before_its_backup_counts_from_when_it_was_archived() {
    let mut world = World::new(Rule::Counter);
    let add = |world: &mut World, user, amount| {
        world.write(1, &change(world, user, "a", (&[], Action::Add(amount)), None));
        world.settle();
        world.now += 1000;
    };
    world.skew[1] = -3_600_000;
    for (user, amount) in [("bad", 1), ("app", 2), ("bad", 4)] {
        add(&mut world, user, amount);
    }
    let preview = |world: &World, (from, horizon), since| {
        let mut data = Data { from, horizons: [(0, horizon)].into(), ..data(world) };
        let mut filter = Filter { since, users: vec!["bad".to_owned()], ..Filter::default() };
        filter.misdated = Misdated::find(&mut data, &filter).unwrap();
        filter
    };
    // A later pass has no horizons.
    let selected = |world: &World, filter: &Filter| {
        let mut plans = KnownPlans::default();
        plans.add(1, filter.clone(), true);
        analyse(world, &plans, 1, None).findings.authors.into_values().sum::<u64>()
    };
    let filter = preview(&world, (START_MS, START_MS), START_MS);
    assert_eq!(selected(&world, &filter), 2);
    assert_eq!(selected(&world, &preview(&world, (START_MS, START_MS), START_MS + 1)), 1);
    let late_arrivals = preview(&world, (START_MS, START_MS - 1), START_MS);
    assert_eq!(selected(&world, &late_arrivals), 0);
    let after_an_older_backup = preview(&world, (0, START_MS), START_MS);
    assert_eq!(selected(&world, &after_an_older_backup), 0, "an earlier window selects them");

    add(&mut world, "bad", 8);
    assert_eq!(selected(&world, &filter), 2, "the selection ends with the preview");
}

#[test]
fn a_write_that_counts_as_erased_but_is_still_there_is_undone() {
    for (rule, bad) in [(Rule::Lww, Action::Assign("bad".into())), (Rule::Counter, Action::Add(5))]
    {
        let mut world = World::new(rule);
        world.write(0, &change(&world, "bad", "a", (&[], bad), None));
        (world.erased, world.now) = (Some(START_MS), START_MS + 1000);
        assert!(finish(&mut world, &plans(&[("bad", true)]), 1).is_empty());
        assert_eq!(read(&world, 0, "a"), read(&World::new(rule), 0, "a"), "{rule:?}");
    }
}

#[test]
fn a_counter_is_right_if_an_erasure_begins_between_the_reading_and_the_writing_of_a_pass() {
    for (age_ms, has_deleted) in [(0, false), (0, true), (500, false), (500, true)] {
        let (mut world, plans) = (World::new(Rule::Counter), plans(&[("bad", true)]));
        let add = |world: &mut World, region, user, amount| {
            world.write(region, &change(world, user, "a", (&[], Action::Add(amount)), None));
            world.now += 1000;
        };
        add(&mut world, 1, "app", 1);
        add(&mut world, 1, "bad", 1000);
        world.settle();
        pass(&mut world, &plans, 1, |world| {
            world.erased = Some(world.now - age_ms);
            if has_deleted {
                world.erase(0, &"a".into());
            }
            true
        });
        world.now += 1000;
        add(&mut world, 0, "app", 7);
        assert!(finish(&mut world, &plans, 1).is_empty());
        (0..3).for_each(|region| world.erase(region, &"a".into()));
        world.settle();
        assert_eq!(read(&world, 0, "a"), "[Counter(7)]", "{age_ms}, {has_deleted}");
    }
}

#[test]
fn a_write_that_is_stamped_before_its_backup_does_not_count_as_erased_by_that_stamp() {
    let mut world = World::new(Rule::Lww);
    let put = |world: &mut World, user: &'static str| {
        world.write(0, &change(world, user, "a", (&[], Action::Assign(user.into())), None));
    };
    put(&mut world, "app");
    world.skew[0] = -3_600_000;
    put(&mut world, "bad");
    let mut data = Data { from: START_MS, horizons: [(0, START_MS)].into(), ..data(&world) };
    let mut filter = Filter { since: START_MS, users: vec!["bad".to_owned()], ..Filter::default() };
    filter.misdated = Misdated::find(&mut data, &filter).unwrap();
    let (mut plans, target) = (KnownPlans::default(), Target::open("unused").unwrap());
    plans.add(1, filter, true);
    let mut analysis =
        Analysis::new(&mut data, (&plans, 1), &|_| Some(START_MS - 1), &target).unwrap();
    let repairs = analysis.groups().unwrap().flat_map(Result::unwrap);
    assert_eq!(Vec::from_iter(repairs.map(|repair| repair.future)), [Some("app".into())]);
}

#[test]
fn good_writes_that_follow_an_erasure_stay_although_their_clock_is_behind() {
    let mut world = World::new(Rule::Counter);
    world.erased = Some(START_MS + 3_600_000);
    for (user, amount) in [("app", 100), ("bad", 5), ("app", 20)] {
        let write = change(&world, user, "a", (&[], Action::Add(amount)), None);
        let erased_until = HybridTime::new(START_MS + 3_600_001, 0);
        world.write(0, &Write { erased_until, ..write });
    }
    assert_eq!(finish(&mut world, &plans(&[("bad", true)]), 1).len(), 0);
    assert_eq!(read(&world, 0, "a"), "[Counter(120)]");
}

#[test]
fn an_erased_value_does_not_return_if_it_and_the_bad_write_are_dated_after_the_erasure() {
    let mut world = World::new(Rule::Lww);
    world.skew[0] = 3_600_000;
    for user in ["app", "bad"] {
        world.write(0, &change(&world, user, "a", (&[], Action::Assign(user.into())), None));
    }
    world.settle();
    let erased = world.now;
    world.now += 5;
    world.erased = Some(u64::from(u32::MAX) << 15);
    world.erase(1, &"a".into());
    world.erased = Some(erased);
    world.settle();
    finish(&mut world, &plans(&[("bad", true)]), 1);
    assert!(!read(&world, 0, "a").contains("app"));
}

#[test]
fn a_bad_write_with_a_time_before_an_erasure_takes_no_later_good_write_with_it() {
    let outcome = |rule, good, bad, erasure_age_ms: u32| {
        let mut world = World::new(rule);
        world.erased = Some(START_MS - u64::from(erasure_age_ms));
        world.write(1, &change(&world, "app", "a", (&[], good), None));
        world.settle();
        world.skew[2] = -2 * i64::from(erasure_age_ms);
        world.write(2, &change(&world, "bad", "a", (&[], bad), None));
        (finish(&mut world, &plans(&[("bad", true)]), 1).len(), read(&world, 0, "a"))
    };
    assert_eq!(
        outcome(Rule::Counter, Action::Add(100), Action::Add(5), 1000),
        (0, "[Counter(100)]".into())
    );
    let [good, bad] = ["good", "bad"].map(|value| Action::Assign(value.into()));
    let listed = outcome(Rule::Lww, good.clone(), bad.clone(), 10_000);
    assert_eq!(listed, (1, r#"{b"bad"}"#.into()));
    // Here, the write's time shows that it has followed the erasure.
    assert_eq!(outcome(Rule::Lww, good, bad, 1000), (0, r#"{b"good"}"#.into()));
}
