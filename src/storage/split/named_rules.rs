//! The rules that a shard's commands have named since it was opened.
//!
//! A namespace can be written before this node's catalog lists it. The mirror must route these writes at once, or
//! abandon the copy.

use std::sync::Arc;

use parking_lot::Mutex;
use tombolo_core::{
    Command,
    command::{Advance, Ingest, Merge, Regain, Write},
};

use super::{Rules, route::Router};

#[derive(Default)]
pub(crate) struct NamedRules(Mutex<Rules>);

impl NamedRules {
    /// Notes the rule of a command that can give a namespace its first record.
    pub(crate) fn note(&self, command: &Command) {
        if let Command::Write(Write { namespace, rule, .. })
        | Command::Ingest(Ingest { namespace, rule, .. })
        | Command::Merge(Merge { namespace, rule, .. })
        | Command::Regain(Regain(Merge { namespace, rule, .. }))
        | Command::Advance(Advance { namespace, rule, .. }) = command
        {
            self.0.lock().entry(*namespace).or_insert(*rule);
        } else if let Command::Step(step) = command
            && let Some(part) = step.part()
        {
            self.0.lock().entry(part.write.namespace).or_insert(part.write.rule);
        }
    }

    /// Gives a router those that it lacks.
    pub(super) fn complete(&self, router: &mut Arc<Router>) {
        for (namespace, &rule) in &*self.0.lock() {
            if !router.rules.contains_key(namespace) {
                Arc::make_mut(router).rules.insert(*namespace, rule);
            }
        }
    }
}
