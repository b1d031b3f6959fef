//! An undo under any rule, with times to live, touches and contexts.
//!
//! Each key has a *twin*, which gets only the good writes that have taken effect. After the undo, a key must equal its
//! twin, with all deadlines, or be listed. The writes of a key follow each other in one session, which visits all regions.

use super::undo::GOOD_CLIENT;
use super::{Actor, Archive};
use crate::client::{Consistency, Failure, data};
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use std::time::{Duration, SystemTime};
use tombolo_jepsen_check::{UNDO_STATISTICS, UndoEvent};
use tombolo_proto::v1::{self, check::Condition, operation::Action, value::Kind};

const RULES: [&str; 7] = ["lww", "siblings", "counter", "set", "flag", "map", "json"];
/// An undo refuses these.
const FINAL_RULES: [&str; 3] = ["bounded", "max", "min"];
const KEYS: u64 = 8;
const STEPS: usize = 7;
/// Deadlines are compared in days, because no clock is wrong by half a day.
const DAY_SECS: u32 = 86_400;
/// With these reasons, a region says that a write does not fit the present value.
const MISFITS: [&str; 2] = ["CONFLICT_MOVED", "TYPE_MISMATCH"];

#[derive(Clone, Debug)]
enum Edit {
    Put(String),
    Delete,
    /// Gives the value that it reads a new deadline.
    Touch,
    /// An action on a field of a map, or on the whole value.
    Mutate(Option<&'static str>, Action),
}

#[derive(Clone, Debug)]
struct Step {
    region: String,
    client: u64,
    edit: Edit,
    ttl: Option<Duration>,
}

/// A key and its twin.
struct Twins<'a> {
    namespace: &'a str,
    rule: &'a str,
    keys: [String; 2],
    /// From the good client's last read of each key.
    contexts: [Bytes; 2],
    token: Bytes,
    /// For the report of a failure.
    story: Vec<String>,
}

fn draw_edit(rule: &str, rng: &mut StdRng) -> Edit {
    let number = rng.random_range(1..1_000_000_i64);
    let element = Bytes::from(if rng.random() { "x" } else { "y" });
    let set = v1::SetValue { elements: vec![element], ..Default::default() };
    let field = if rng.random() { "f" } else { "g" };
    let patch = |text: String| Edit::Mutate(None, Action::MergePatch(text.into()));
    match (rule, rng.random_range(0..12)) {
        (_, 0) | ("lww" | "siblings" | "counter", 1) => Edit::Delete,
        ("lww" | "siblings" | "json", 2..4) => Edit::Touch,
        ("lww" | "siblings", _) => Edit::Put(number.to_string()),
        ("counter", 2..4) => Edit::Mutate(None, Action::CounterTouch(v1::Touch {})),
        ("counter", _) => Edit::Mutate(None, Action::CounterAdd(number)),
        ("set", 1..4) => Edit::Mutate(None, Action::SetRemove(set)),
        ("set", _) => Edit::Mutate(None, Action::SetAdd(set)),
        ("flag", choice) => Edit::Mutate(None, Action::Enable(choice > 4)),
        ("map", 1) => {
            let field = ["counter", "flag", "register", "set"].choose(rng).copied();
            Edit::Mutate(field, Action::Delete(v1::Remove {}))
        }
        ("map", 2) => Edit::Mutate(Some("counter"), Action::CounterTouch(v1::Touch {})),
        ("map", 3 | 4) => Edit::Mutate(Some("counter"), Action::CounterAdd(number)),
        ("map", 5) => Edit::Mutate(Some("set"), Action::SetRemove(set)),
        ("map", 6 | 7) => Edit::Mutate(Some("set"), Action::SetAdd(set)),
        ("map", 8..10) => Edit::Mutate(Some("flag"), Action::Enable(rng.random_ratio(2, 3))),
        ("map", _) => Edit::Mutate(Some("register"), Action::Assign(number.to_string().into())),
        (_, 1) => patch(format!(r#"{{"{field}":null}}"#)),
        (_, 4 | 5) => Edit::Put(format!(r#"{{"{field}":{number}}}"#)),
        (_, 6 | 7) => patch(format!(r#"{{"o":{{"{field}":{number}}}}}"#)),
        (_, _) => patch(format!(r#"{{"{field}":{number}}}"#)),
    }
}

/// Only bad values expire during the history: a key and its twin would not expire at the same moment.
fn draw_ttl(edit: &Edit, is_bad: bool, rng: &mut StdRng) -> Option<Duration> {
    let has_ttl = match edit {
        Edit::Touch | Edit::Mutate(_, Action::CounterTouch(_)) => true,
        Edit::Delete
        | Edit::Mutate(_, Action::Delete(_) | Action::SetRemove(_) | Action::Enable(false)) => {
            false
        }
        Edit::Put(_) | Edit::Mutate(..) => rng.random_ratio(2, 5),
    };
    has_ttl.then(|| match is_bad && rng.random() {
        true => Duration::from_millis(rng.random_range(100..1500)),
        false => Duration::from_secs(u64::from(DAY_SECS) * rng.random_range(1..100)),
    })
}

/// Shows a value with the days until its deadlines. `deadline` is in seconds since 1970, and 0 for none.
fn describe(value: Option<&v1::Value>, deadline: i64) -> String {
    let suffix = |deadline: i64| {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();
        let days = (deadline - now + i64::from(DAY_SECS / 2)).div_euclid(DAY_SECS.into());
        if deadline == 0 { String::new() } else { format!(" for {days} days") }
    };
    let text = match value.and_then(|value| value.kind.as_ref()) {
        Some(Kind::Set(set)) => {
            String::from_iter(set.elements.iter().enumerate().map(|(i, element)| {
                let deadline = set.expire_times.get(i).map_or(0, |time| time.seconds);
                format!("({element:?}{})", suffix(deadline))
            }))
        }
        Some(Kind::Map(map)) => String::from_iter(map.fields.iter().map(|field| {
            let deadline = field.expire_time.map_or(0, |time| time.seconds);
            format!("({}: {})", field.name, describe(field.value.as_ref(), deadline))
        })),
        other => format!("{other:?}"),
    };
    text + &suffix(deadline)
}

fn describe_all(read: &v1::GetResponse) -> Vec<String> {
    let mut values = Vec::from_iter(read.versions.iter().map(|version| {
        describe(version.value.as_ref(), version.expire_time.map_or(0, |time| time.seconds))
    }));
    values.sort();
    values
}

impl Twins<'_> {
    async fn read(
        &self,
        actor: &mut Actor<'_>,
        region: &str,
        key: &str,
        consistency: Consistency,
    ) -> v1::GetResponse {
        let get = async |actor: &mut Actor<'_>| {
            let client = actor.client(region).await?.with_token(&self.token);
            let read = client.get(self.namespace, key, consistency).await;
            read.map_err(|failure| anyhow!("reading {key}: {}", failure.message()))
        };
        actor.until(get).await
    }

    /// The commit that a client sends after reading these versions. `None` if it finds nothing to touch.
    fn request(
        &self,
        step: &Step,
        key: &str,
        context: &Bytes,
        versions: &[v1::Version],
    ) -> Option<v1::CommitRequest> {
        let key = Bytes::from(key.to_owned());
        let ttl = step.ttl.and_then(|ttl| ttl.try_into().ok());
        let mutate = |field: Option<&str>, action| {
            let operation = v1::Operation {
                field_path: Vec::from_iter(field.map(str::to_owned)),
                action: Some(action),
                expiration: ttl.map(v1::operation::Expiration::Ttl),
            };
            v1::write::Action::Mutate(v1::Mutation { operations: vec![operation] })
        };
        let mut checks = Vec::new();
        let mut check = |condition| checks.push(v1::Check { key: key.clone(), condition });
        let action = match (&step.edit, self.rule, versions) {
            (Edit::Put(text), ..) => v1::write::Action::Put(data(text.clone().into())),
            (Edit::Delete, "lww" | "siblings" | "json", _) => {
                v1::write::Action::Delete(v1::Remove {})
            }
            (Edit::Delete, ..) => mutate(None, Action::Delete(v1::Remove {})),
            (Edit::Mutate(field, action), ..) => mutate(*field, action.clone()),
            (Edit::Touch, "json", [_]) => {
                check(Some(Condition::Present(v1::Present {})));
                mutate(None, Action::MergePatch("{}".into()))
            }
            (Edit::Touch, rule, [version]) => {
                let is_lww = rule == "lww";
                let condition =
                    if is_lww { Condition::ReplacesInPlace } else { Condition::DotEquals };
                check(version.dot.map(condition));
                v1::write::Action::Put(version.value.clone()?)
            }
            (Edit::Touch, ..) => return None,
        };
        let is_put = matches!(action, v1::write::Action::Put(_));
        let expiration = ttl.filter(|_| is_put).map(v1::write::Expiration::Ttl);
        let write = v1::Write { key, action: Some(action), context: context.clone(), expiration };
        Some(v1::CommitRequest {
            namespace: self.namespace.into(),
            checks,
            writes: vec![write],
            session_token: self.token.clone(),
            ..Default::default()
        })
    }

    /// Returns false if the client learns that its write has had no effect.
    async fn write(
        &mut self,
        actor: &mut Actor<'_>,
        step: &Step,
        key: &str,
        context: &Bytes,
    ) -> bool {
        loop {
            let read = self.read(actor, &step.region, key, Consistency::Causal).await;
            self.token = read.session_token;
            let Some(mut request) = self.request(step, key, context, &read.versions) else {
                return false;
            };
            request.request_id = Some(actor.lasting_id(step.client));
            let commit = async |actor: &mut Actor<'_>| match actor
                .client(&step.region)
                .await?
                .commit(request.clone())
                .await
            {
                Err(failure) if MISFITS.contains(&failure.message()) => Ok(None),
                Err(Failure::Rejected(why) | Failure::Indeterminate(why)) => {
                    Err(anyhow!("{step:?} of {key}: {why}"))
                }
                Ok(reply) => Ok(Some(reply)),
            };
            let Some(reply) = actor.until(commit).await else { return false };
            self.token = reply.session_token;
            // The check of a touch fails after an expiry, or if a lost reply has led to a repetition.
            if reply.committed {
                let has_conflict = reply.results.iter().any(|result| result.conflict);
                return !(self.rule == "lww" && matches!(step.edit, Edit::Delete) && has_conflict);
            }
        }
    }

    /// Returns whether the bad writes have left the key damaged, and what it should be.
    async fn live(
        &mut self,
        mut actor: Actor<'_>,
        job: u64,
    ) -> anyhow::Result<(bool, Vec<String>)> {
        let regions = actor.cluster.plan.holders();
        let [key, twin] = self.keys.clone();
        for number in 0..STEPS {
            let region = regions.choose(&mut actor.rng).context("no region")?.clone();
            let is_bad = number > 0 && actor.rng.random_ratio(2, 5);
            if actor.rng.random() {
                self.contexts = [
                    self.read(&mut actor, &region, &key, Consistency::Causal).await.context,
                    self.read(&mut actor, &region, &twin, Consistency::Causal).await.context,
                ];
                self.story.push(format!("a read in {region}"));
            }
            let edit = draw_edit(self.rule, &mut actor.rng);
            let has_context = !matches!(edit, Edit::Touch) && actor.rng.random();
            let [context, twin_context] =
                if has_context { self.contexts.clone() } else { Default::default() };
            let ttl = draw_ttl(&edit, is_bad, &mut actor.rng);
            let step = Step { region, client: if is_bad { job } else { GOOD_CLIENT }, edit, ttl };
            let is_done = self.write(&mut actor, &step, &key, &context).await;
            // An undo cannot carry out a request that has failed.
            if is_done && !is_bad {
                // The context of a document is only a condition, and that has held.
                let context = if self.rule == "json" { Bytes::new() } else { twin_context };
                self.write(&mut actor, &step, &twin, &context).await;
            }
            let ms = actor.stage.recorder.elapsed_ms();
            let has_context = !context.is_empty();
            self.story.push(format!("{ms} ms: {step:?}, context: {has_context}, done: {is_done}"));
            actor.pause(0..600).await;
        }
        let present = self.read(&mut actor, &regions[0], &key, Consistency::Causal).await;
        let right =
            describe_all(&self.read(&mut actor, &regions[0], &twin, Consistency::Causal).await);
        Ok((describe_all(&present) != right, right))
    }
}

impl Actor<'_> {
    /// Creates a namespace with some rule, damages its keys, and undoes that.
    pub(super) async fn undo_rule(&mut self, namespace: &str) -> anyhow::Result<()> {
        let archive = self.archive()?;
        let rule = *RULES.choose(&mut self.rng).context("no rule")?;
        let job = self.draw_job();
        let started = SystemTime::now();
        self.create_namespace(&format!("{namespace} --rule={rule}"), "").await;
        let mut pairs = Vec::from_iter((0..KEYS).map(|number| Twins {
            namespace,
            rule,
            keys: [format!("key{number}"), format!("twin{number}")],
            contexts: Default::default(),
            token: Bytes::new(),
            story: Vec::new(),
        }));
        let lives = pairs.iter_mut().map(|twins| {
            let rng = StdRng::seed_from_u64(self.rng.random());
            Box::pin(twins.live(Actor { rng, notes: Vec::new(), ..*self }, job))
        });
        let expected = try_join_all(lives).await?;
        let Some(plan) = self.plan_undo(archive, namespace, job, started).await? else {
            return Ok(());
        };
        let Some(left) = self.carry_out(archive, &plan, "apply").await? else { return Ok(()) };
        let left = Vec::from_iter(left.into_iter().flat_map(|group| group.keys));
        self.notes.push(format!("rule {rule}"));
        for (twins, (is_damaged, right)) in pairs.iter().zip(expected) {
            let key = &twins.keys[0];
            if left.contains(key) {
                archive.record(&UndoEvent::Count(format!("listed_{rule}_keys")));
                continue;
            }
            for region in self.cluster.plan.holders() {
                let found =
                    describe_all(&twins.read(self, &region, key, Consistency::Linearizable).await);
                let story = twins.story.join("\n    ");
                ensure!(
                    found == right,
                    "under {rule}, {region} has {found:?} instead of {right:?} for {key}, after\n    {story}"
                );
            }
            if is_damaged {
                archive.record(&UndoEvent::Count(format!("repaired_{rule}_keys")));
                archive.record(&UndoEvent::Count(UNDO_STATISTICS[4].into()));
            }
        }
        if self.rng.random_ratio(1, 8) {
            self.undo_final_rule(archive, namespace).await?;
        }
        Ok(())
    }

    async fn undo_final_rule(&mut self, archive: &Archive<'_>, prefix: &str) -> anyhow::Result<()> {
        let rule = FINAL_RULES.choose(&mut self.rng).context("no rule")?;
        let namespace = &format!("{prefix}-{rule}");
        self.create_namespace(&format!("{namespace} --rule={rule}"), "").await;
        let operation = if *rule == "bounded" { "add" } else { rule };
        self.insist(archive.followed(), &format!("mutate key {operation}=1 -n {namespace}")).await;
        let planned = self.plan_undo(archive, namespace, GOOD_CLIENT, SystemTime::now()).await;
        let is_refused = planned
            .as_ref()
            .is_err_and(|error| error.to_string().contains("can be undone, because"));
        ensure!(is_refused, "under {rule}, the undo is not refused: {planned:?}");
        archive.record(&UndoEvent::Count(format!("refused_{rule}_undos")));
        Ok(())
    }
}
