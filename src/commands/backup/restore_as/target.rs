//! The namespace to which `--as` writes. It is created like the one in the backup, or is compared with that one.
//!
//! A new namespace gets its holders and homes at once, and its other settings after its values. Otherwise a schema or a
//! quota would refuse values that are older than the policy, and a default TTL would let them expire.

use std::io::Write;

use tombolo_archive::restore::check_copy;
use tombolo_backup::StoredNamespace;
use tombolo_client::{Client, Error, proto as v1};
use tombolo_core::Rule;

use super::RestoreAs;
use crate::backup::TIMEOUT;
use crate::consent::{Consequence, Harm};
use crate::ctl::waiting::Waiting;
use crate::exit::Failure;
use crate::io::Io;
use tombolo_core::erasure::{COPY_LABEL, label_of};

/// A namespace that is ready for the values.
pub(super) struct TargetNamespace {
    pub(super) rule: Rule,
    /// Writing siblings needs the grant to read.
    pub(super) may_read: bool,
    /// The definition that it gets after the values.
    pending: Option<v1::Namespace>,
}

impl TargetNamespace {
    /// `definition` is that of `source`. Nothing changes unless the user accepts `harms`, and those that this adds.
    pub(super) async fn prepare(
        client: &Client,
        options: &RestoreAs<'_>,
        source: &StoredNamespace,
        definition: v1::Namespace,
        mut harms: Vec<Consequence>,
        io: &mut Io,
    ) -> Result<Self, Failure> {
        let RestoreAs { name, new, region, rehome, consent, .. } = *options;
        let existing = match client.admin().get_namespace(new).await {
            Err(error) if error.reason() == Some("NAMESPACE_NOT_FOUND") => {
                let pending = create(client, options, source.id, definition, harms, io).await?;
                let may_read = has_keys(client, new, source.rule).await?.is_some();
                return Ok(Self { rule: source.rule, may_read, pending });
            }
            existing => existing?,
        };
        check_copy(source, &existing, region, rehome)?;
        let rule = check_rule(source.rule, &existing)?;
        let has_keys = has_keys(client, new, rule).await?;
        if has_keys != Some(false) {
            let state = match has_keys {
                Some(_) => "is not empty",
                None => "may have keys, which this user may not read",
            };
            harms.push(Harm::Overwrite.of(format!(
                "namespace `{new}` {state}: the values in the backup replace newer values of the same keys, and bring deleted keys back"
            )));
        }
        if has_keys.is_none() && source.rule == Rule::Siblings {
            harms.push(Harm::Loss.of(
                "without the grant to read, a key gets only the newest of its concurrent values",
            ));
        }
        let lost = lost_settings(source.rule, definition, existing).join(", ");
        if !lost.is_empty() {
            harms.push(Harm::Loss.of(format!(
                "namespace `{new}` lacks these settings of `{name}` in the backup: {lost}; to restore them, \
                 name a namespace that does not exist, or delete the one that an interrupted restore has left"
            )));
        }
        consent.check(&harms, "restored", io)?;
        Ok(Self { rule, may_read: has_keys.is_some(), pending: None })
    }

    /// Applies the rest of a new namespace's policy.
    pub(super) async fn finish(self, client: &Client, io: &mut Io) -> Result<(), Failure> {
        let Some(namespace) = self.pending else { return Ok(()) };
        let (name, waiting) = (namespace.name.clone(), Waiting::with_timeout(TIMEOUT).quick());
        let request = v1::UpdateNamespaceRequest {
            namespace: Some(namespace),
            restores_schema: true,
            keep_deadlines: true,
            ..Default::default()
        };
        while let Err(error) = client.admin().update_namespace(request.clone()).await {
            if error.reason() != Some("POLICY_BUSY") || !waiting.next_poll().await {
                let place = format!("`{name}` has its values, but not the policy in the backup");
                return Err(Failure::Client { place, error });
            }
        }
        Ok(writeln!(io.err, "applied the policy in the backup to `{name}`")?)
    }
}

/// Returns the whole definition if it has a policy.
async fn create(
    client: &Client,
    options: &RestoreAs<'_>,
    source_id: u32,
    definition: v1::Namespace,
    mut harms: Vec<Consequence>,
    io: &mut Io,
) -> Result<Option<v1::Namespace>, Failure> {
    let RestoreAs { name, new, region, rehome, consent, .. } = *options;
    let mut wanted = v1::Namespace { name: new.to_owned(), ..definition };
    if let Some(policy) = &mut wanted.policy {
        if rehome {
            move_to(policy, region);
        }
        let holders = policy.regions.clone().unwrap_or_default();
        if !holders.all && holders.names.iter().all(|holder| holder != region) {
            return Err(Failure::Usage(format!(
                "region {region} did not hold namespace `{name}`: run this in a holder, or confirm with --rehome"
            )));
        }
        for (setting, file) in
            [("schema", &mut policy.schema), ("merge function", &mut policy.merge)]
        {
            if file.take_if(|file| file.content.is_empty()).is_some() {
                harms.push(Harm::Loss.of(format!("the backup lacks the {setting} of `{name}`")));
            }
        }
    }
    consent.check(&harms, "restored", io)?;
    let placed = wanted.policy.as_ref().and_then(placement);
    let advice = match placed.is_some() && !rehome {
        true => "; --rehome would make this region its only holder and home",
        false => "",
    };
    let place = format!("cannot create `{new}` like `{name}` in the backup{advice}");
    let label = copy_label(client, options, source_id, &wanted).await?;
    let labels = Vec::from_iter(label.map(|value| (COPY_LABEL.to_owned(), value)));
    if let Some(policy) = &mut wanted.policy {
        policy.labels.remove(COPY_LABEL);
        policy.labels.extend(labels.clone());
    }
    let mut first = v1::Namespace { policy: placed, ..wanted.clone() };
    if !labels.is_empty() {
        let regions = Some(v1::Holders { all: true, names: Vec::new() });
        let policy =
            first.policy.get_or_insert(v1::NamespacePolicy { regions, ..Default::default() });
        policy.labels.extend(labels);
    }
    client.admin().create(first, 0).await.map_err(|error| Failure::Client { place, error })?;
    writeln!(io.err, "created namespace `{new}` with the rule of `{name}`")?;
    Ok(wanted.policy.is_some().then_some(wanted))
}

/// Names the backup's namespace if this cluster still has it, and otherwise the original of which that was a copy.
async fn copy_label(
    client: &Client,
    options: &RestoreAs<'_>,
    source_id: u32,
    definition: &v1::Namespace,
) -> Result<Option<String>, Failure> {
    if !options.is_own {
        return Ok(None);
    }
    match client.admin().get_namespace(options.name).await {
        Ok(original) if original.id == source_id => Ok(Some(label_of(source_id))),
        Err(error) if error.reason() != Some("NAMESPACE_NOT_FOUND") => Err(error.into()),
        _ => {
            Ok(definition.policy.as_ref().and_then(|policy| policy.labels.get(COPY_LABEL).cloned()))
        }
    }
}

/// Replaces the regions that a policy names.
fn move_to(policy: &mut v1::NamespacePolicy, region: &str) {
    if let Some(holders) = policy.regions.as_mut().filter(|holders| !holders.all) {
        holders.names = vec![region.to_owned()];
    }
    policy.require.clear();
    let writes = policy.writes.get_or_insert_default();
    writes.homes.iter_mut().for_each(|home| region.clone_into(&mut home.region));
    writes.set_failover(v1::FailoverMode::Manual);
}

/// The settings that say where a namespace is held and written; `None` if that is everywhere.
fn placement(policy: &v1::NamespacePolicy) -> Option<v1::NamespacePolicy> {
    let v1::NamespacePolicy { regions, require, require_encryption, writes, .. } = policy.clone();
    let homes = writes.unwrap_or_default().homes;
    let is_limited = !homes.is_empty()
        || !require.is_empty()
        || regions.as_ref().is_some_and(|holders| !holders.all);
    let writes = Some(v1::Writes { homes, ..Default::default() });
    is_limited.then(|| v1::NamespacePolicy {
        regions,
        require,
        require_encryption,
        writes,
        ..Default::default()
    })
}

fn is_plain(rule: Rule) -> bool {
    rule == Rule::Json || !rule.is_typed()
}

/// Returns the rule of `target`, unless it would reject every key.
fn check_rule(source: Rule, target: &v1::Namespace) -> Result<Rule, Failure> {
    let (name, rule) = (&target.name, u8::try_from(target.rule).ok().and_then(Rule::from_byte));
    let rule = rule.ok_or_else(|| Failure::Other(format!("the rule of `{name}` is unknown")))?;
    if rule == source || (is_plain(rule) && is_plain(source)) {
        return Ok(rule);
    }
    Err(Failure::Usage(format!(
        "namespace `{name}` has the rule {}: restore to one that was created with --rule {}",
        rule.name(),
        source.name()
    )))
}

/// Fails if there are typed values: the restored ones would be added to them, so a second attempt would count twice.
/// `None` if the user may not read.
async fn has_keys(client: &Client, name: &str, rule: Rule) -> Result<Option<bool>, Failure> {
    let has_keys = match client.namespace(name).scan().keys_only().limit(1).collect().await {
        // Plain values can be restored without the right to read.
        Err(Error::Denied { .. }) if is_plain(rule) => return Ok(None),
        first => !first?.is_empty(),
    };
    if has_keys && !is_plain(rule) {
        let text = "the new namespace has data, to which typed values would be added: restore to an \
                    empty one; after an interrupted restore, delete the namespace and repeat the command";
        return Err(Failure::Usage(text.to_owned()));
    }
    Ok(Some(has_keys))
}

/// The names of the settings that act on the values of `source`, and that `target` does not share.
fn lost_settings(rule: Rule, source: v1::Namespace, target: v1::Namespace) -> Vec<String> {
    fn is_lost<T: PartialEq>(old: Option<T>, new: Option<T>) -> bool {
        old.is_some() && old != new
    }
    let (old, new) = (source.policy.unwrap_or_default(), target.policy.unwrap_or_default());
    let hash = |file: Option<v1::Attachment>| file.map(|file| file.hash);
    let has_homes =
        |writes: Option<v1::Writes>| writes.is_some_and(|writes| !writes.homes.is_empty());
    let rule = format!("rule {}", rule.name());
    let settings = [
        (rule.as_str(), source.rule != target.rule),
        ("hold", is_lost(source.hold, target.hold)),
        ("schema", is_lost(hash(old.schema), hash(new.schema))),
        ("merge function", is_lost(hash(old.merge), hash(new.merge))),
        ("default TTL", is_lost(old.default_ttl, new.default_ttl)),
        ("maximum TTL", is_lost(old.max_ttl, new.max_ttl)),
        ("quota", is_lost(old.quota, new.quota)),
        ("home", has_homes(old.writes) && !has_homes(new.writes)),
    ];
    settings.into_iter().filter(|&(_, is_lost)| is_lost).map(|(name, _)| name.to_owned()).collect()
}
