//! Namespaces of the rule `json`, whose documents clients see as plain values.
//!
//! Not here: how documents are stored and merged ([`tombolo_core::document`]), and their events in a
//! watch (`watch`).

mod read;
mod write;

use bytes::Bytes;
use tombolo_core::{
    HybridTime, Rule, VersionVector,
    command::{Check, Condition, Write},
    document::{Document, DocumentError, Edit, Limit, OBJECT, Refusal},
    typed::{Action, Mutation},
};
use tombolo_edge::reason::Reason;
use tombolo_proto::v1 as pb;
use tonic::Status;

pub(crate) use self::read::read_nodes;
pub(super) use self::write::{ATTEMPTS_MAX, PatchLocks, admit_documents, write_documents};
use super::Scope;

impl Scope<'_> {
    /// Adds a put to a write, under any rule.
    pub(crate) fn add_put(
        &self,
        write: &mut Write,
        key: &Bytes,
        value: Option<&pb::Value>,
        expire: Option<HybridTime>,
        context: &Bytes,
    ) -> Result<(), Status> {
        if write.rule != Rule::Json {
            write.operations.push(self.decode_put(write.rule, key, value, expire, context)?);
            return Ok(());
        }
        let key = self.decode_key(key)?;
        let oversized = match value.and_then(|it| it.kind.as_ref()) {
            Some(pb::value::Kind::Data(text)) => self.decode_oversized(write, &key, text),
            Some(_) | None => None,
        };
        let document = match oversized {
            Some(document) => document,
            None => parse("document", &key, &self.decode_value(write.rule, value)?)?,
        };
        let context = self.decode_context(&key, context)?;
        write.mutations.push(Mutation { expire, ..mutation(key, Edit::put(document), context) });
        Ok(())
    }

    /// Decodes a JSON merge patch. The state machine checks the size of the result under its key.
    pub(crate) fn decode_patch(&self, text: &Bytes) -> Result<Action, Status> {
        let patch = parse("patch", &[], &self.decode_data(text)?)?;
        Ok(Action::Document(Box::new(Edit::patch(patch))))
    }

    /// Decodes a check of a document.
    pub(crate) fn decode_document_check(&self, check: &pb::Check) -> Result<Check, Status> {
        use pb::check::Condition as PbCondition;
        let key = self.decode_key(&check.key)?;
        let condition = match &check.condition {
            None => return Err(Reason::RequestInvalid.status("a check has no condition", &[])),
            Some(PbCondition::Absent(pb::Absent {})) => Condition::Absent,
            Some(PbCondition::Present(pb::Present {})) => Condition::Present,
            Some(PbCondition::DataEquals(text)) => {
                Condition::DataEquals(parse("value of a check", &key, text)?.to_text())
            }
            Some(PbCondition::ContextCurrent(context)) => {
                Condition::ContextCurrent(self.require_context(&key, context)?)
            }
            Some(PbCondition::KeysAtMost(limit)) => self.decode_key_limit(&key, limit)?,
            Some(PbCondition::DotEquals(_) | PbCondition::ReplacesInPlace(_)) => {
                let text = "a document of rule `json` has the fields of many writes, so a dot does \
                            not identify it; check its context instead";
                let rule = Rule::Json.name().to_owned();
                let metadata = [("rule", rule), ("operation", "dot_equals".to_owned())];
                return Err(Reason::TypeMismatch.status(text, &metadata));
            }
        };
        Ok(Check { key, condition })
    }
}

pub(super) fn mutation(key: Bytes, edit: Edit, context: Option<VersionVector>) -> Mutation {
    Mutation {
        key,
        path: Vec::new(),
        action: Action::Document(Box::new(edit)),
        context,
        expire: None,
    }
}

/// `what` names the text in errors.
fn parse(what: &str, key: &[u8], text: &[u8]) -> Result<Document, Status> {
    Document::parse(key, text).map_err(|error| match error {
        DocumentError::Exceeds(limit) => limit_status(limit, format!("the {what} {error}")),
        _ => Reason::DocumentInvalid.status(format!("the {what} {error}"), &[]),
    })
}

fn limit_status(limit: Limit, text: String) -> Status {
    let name = match limit {
        Limit::Leaves | Limit::Objects => "max",
        Limit::TextBytes | Limit::StoredBytes => "max_bytes",
    };
    Reason::DocumentTooLarge.status(text, &[(name, limit.max().to_string())])
}

/// The status of a write that the state machine refused.
pub(crate) fn refusal_status(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Moved => {
            let text = "the write would change a field that may have changed after its context \
                        was read; read the document again, or send a patch without a context";
            Reason::ConflictMoved.status(text, &[])
        }
        Refusal::Stale => {
            let text = "the document kept changing while the patch was checked against the schema";
            Reason::Overloaded.status(text, &[])
        }
        Refusal::Exceeds(limit) => {
            limit_status(limit, format!("the document would have more than {limit}"))
        }
    }
}

/// Whether a write of a node only says that the node is an object, which the write of one of its
/// members implies. `previous` is the path of the write with the dot before this one.
pub(crate) fn is_implied<N: PartialEq>(path: &[N], value: &[u8], previous: &[N]) -> bool {
    value == OBJECT && path.len() < previous.len() && previous.starts_with(path)
}
