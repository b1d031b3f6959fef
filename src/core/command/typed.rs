//! Operations on typed values, and the reasons to reject them.

use bytes::Bytes;

use crate::{
    bounded::{
        Transfer,
        restock::{Clearance, Restock},
    },
    codec::{Codec, DecodeError, Reader, Writer, fields, variants},
    document::{Edit, Refusal},
    element::Kind,
    hlc::HybridTime,
    record::Rule,
    vector::VersionVector,
};

/// Maximum number of elements that a write may change, including deleted ones, because a write is
/// one log entry in every region.
pub const ELEMENTS_MAX: usize = 4096;

/// One operation on a typed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The user's key.
    pub key: Bytes,
    /// Names of fields in a map, from the outermost; empty outside of maps.
    pub path: Vec<Bytes>,
    pub action: Action,
    /// Replaces exactly what this has seen; `None` replaces everything.
    pub context: Option<VersionVector>,
    /// The deadline of the element that it writes ([`can_expire`]).
    pub expire: Option<HybridTime>,
}

/// The effect of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Adds to a counter.
    Add(i64),
    /// Gives the mutation's deadline to all shares of a counter.
    Touch,
    /// Adds an entry to a set.
    Insert(Bytes),
    /// Removes an entry from a set.
    Remove(Bytes),
    /// Assigns a register.
    Assign(Bytes),
    /// Switches a flag on.
    Enable,
    /// Switches a flag off.
    Disable,
    /// Raises a maximum.
    Maximum(Bytes),
    /// Lowers a minimum.
    Minimum(Bytes),
    /// Deletes a value, or a field and all fields under it.
    Clear,
    /// Gives rights of a bounded counter to another region. Clients cannot send it.
    Give(Transfer),
    /// The form that a leader gives to an addition to a bounded counter ([`crate::bounded::restock`]).
    Restock(Box<Restock>),
    /// Confirms pending restocks. Clients cannot send it.
    Confirm(Box<Clearance>),
    /// Puts or patches a document.
    Document(Box<Edit>),
}

/// The mutation that caused the rejection of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedMutation {
    /// Index into the write's mutations.
    pub mutation: usize,
    pub error: MutationError,
}

/// The reason a mutation was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationError {
    /// The namespace's rule does not permit it.
    NotAllowedByRule,
    /// The sum would exceed the range of a signed 64-bit integer.
    Overflow,
    /// The field has another kind; `None` for a map.
    OtherKind(Option<Kind>),
    /// The write changes too many elements for one log entry.
    TooManyElements,
    /// The sum of a bounded counter would fall below zero, or a transfer or confirmation has no effect.
    Insufficient,
    /// There is no counter to touch.
    Absent,
    /// A maximum or minimum would put two numbers in the wrong order. Needs release level 6.
    Incomparable,
    Document(Refusal),
}

/// Marks a deadline before the action. No action begins with this byte.
const EXPIRES: u8 = 0xff;

impl Codec for Mutation {
    const BYTES_MIN: usize = 4;

    fn encode(&self, writer: &mut Writer) {
        self.key.encode(writer);
        self.path.encode(writer);
        if let Some(expire) = self.expire {
            writer.u8(EXPIRES);
            expire.encode(writer);
        }
        self.action.encode(writer);
        self.context.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (key, path) = Codec::decode(reader)?;
        let expire = if reader.skip_if(EXPIRES) { Some(HybridTime::decode(reader)?) } else { None };
        let (action, context) = Codec::decode(reader)?;
        Ok(Self { key, path, action, context, expire })
    }
}

variants!(Action {
    1 = Add(amount),
    2 = Insert(member),
    3 = Remove(member),
    4 = Assign(data),
    5 = Enable,
    6 = Disable,
    7 = Maximum(data),
    8 = Minimum(data),
    9 = Clear,
    10 = Give(transfer),
    11 = Restock(restock),
    12 = Confirm(clearance),
    13 = Touch,
    20 = Document(edit),
});
fields!(RejectedMutation { mutation, error });

impl Mutation {
    /// Approximate length of the encoding.
    pub(crate) fn bytes(&self) -> usize {
        let data = match &self.action {
            Action::Insert(data)
            | Action::Remove(data)
            | Action::Assign(data)
            | Action::Maximum(data)
            | Action::Minimum(data) => data.len(),
            Action::Add(_) | Action::Touch | Action::Enable | Action::Disable | Action::Clear => 8,
            Action::Give(_) | Action::Restock(_) | Action::Confirm(_) => 32,
            Action::Document(edit) => edit.document.bytes(),
        };
        self.key.len() + data + self.path.iter().map(|name| name.len() + 2).sum::<usize>() + 64
    }
}

impl Action {
    /// The kind of value that the operation applies to; `None` for any.
    pub const fn kind(&self) -> Option<Kind> {
        match self {
            Self::Add(_) | Self::Touch | Self::Give(_) | Self::Restock(_) | Self::Confirm(_) => {
                Some(Kind::Counter)
            }
            Self::Insert(_) | Self::Remove(_) => Some(Kind::Set),
            Self::Assign(_) => Some(Kind::Register),
            Self::Enable | Self::Disable => Some(Kind::Flag),
            Self::Maximum(_) => Some(Kind::Max),
            Self::Minimum(_) => Some(Kind::Min),
            Self::Clear | Self::Document(_) => None,
        }
    }

    /// The name in errors and output.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Add(_) | Self::Restock(_) => "counter_add",
            Self::Insert(_) => "set_add",
            Self::Remove(_) => "set_remove",
            Self::Assign(_) => "assign",
            Self::Enable => "enable",
            Self::Disable => "disable",
            Self::Maximum(_) => "maximum",
            Self::Minimum(_) => "minimum",
            Self::Clear => "delete",
            Self::Touch => "counter_touch",
            Self::Give(_) => "give",
            Self::Confirm(_) => "confirm",
            Self::Document(_) => "merge_patch",
        }
    }

    /// The operation as its client has sent it, without what the leader adds for one attempt.
    pub(crate) fn as_requested(&self) -> Self {
        match self {
            Self::Document(edit) => {
                Self::Document(Box::new(Edit::new(edit.mode, edit.document.clone())))
            }
            Self::Restock(restock) => Self::Add(restock.amount),
            action => action.clone(),
        }
    }

    /// Whether the operation can add data. [`crate::retention`] finds out whether it does.
    pub const fn may_add(&self) -> bool {
        match self {
            Self::Document(_)
            | Self::Add(_)
            | Self::Touch
            | Self::Give(_)
            | Self::Restock(_)
            | Self::Confirm(_)
            | Self::Insert(_)
            | Self::Assign(_)
            | Self::Enable
            | Self::Maximum(_)
            | Self::Minimum(_) => true,
            Self::Remove(_) | Self::Disable | Self::Clear => false,
        }
    }
}

/// Whether a namespace with this rule permits the operation at this path.
pub fn permits(rule: Rule, path: &[Bytes], action: &Action) -> bool {
    match (rule, Kind::of_rule(rule)) {
        (Rule::Bounded, _) => {
            path.is_empty() && (action.kind() == Some(Kind::Counter) || *action == Action::Clear)
        }
        (Rule::Json, _) => path.is_empty() && matches!(action, Action::Document(_) | Action::Clear),
        _ if matches!(
            action,
            Action::Give(_) | Action::Restock(_) | Action::Confirm(_) | Action::Document(_)
        ) =>
        {
            false
        }
        (Rule::Map, _) => !path.is_empty() || *action == Action::Clear,
        (_, Some(kind)) => path.is_empty() && action.kind().is_none_or(|it| it == kind),
        (_, None) => false,
    }
}

/// Whether the operation writes an element that can have a deadline. An extreme cannot, because the
/// values that it has beaten are not stored, and neither can a bounded counter, whose rights other regions may spend.
pub fn can_expire(rule: Rule, action: &Action) -> bool {
    matches!(rule, Rule::Counter | Rule::Set | Rule::Map | Rule::Flag | Rule::Json)
        && matches!(
            action,
            Action::Add(_)
                | Action::Touch
                | Action::Insert(_)
                | Action::Assign(_)
                | Action::Enable
                | Action::Document(_)
        )
}

impl Codec for MutationError {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::NotAllowedByRule => writer.u8(0),
            Self::Overflow => writer.u8(1),
            Self::OtherKind(None) => writer.u8(2),
            Self::OtherKind(Some(kind)) => {
                writer.u8(3);
                kind.encode(writer);
            }
            Self::TooManyElements => writer.u8(4),
            Self::Insufficient => writer.u8(5),
            Self::Absent => writer.u8(6),
            Self::Incomparable => writer.u8(7),
            Self::Document(refusal) => {
                writer.u8(20);
                refusal.encode(writer);
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::NotAllowedByRule,
            1 => Self::Overflow,
            2 => Self::OtherKind(None),
            3 => Self::OtherKind(Some(Kind::decode(reader)?)),
            4 => Self::TooManyElements,
            5 => Self::Insufficient,
            6 => Self::Absent,
            7 => Self::Incomparable,
            20 => Self::Document(Refusal::decode(reader)?),
            tag => return Err(reader.invalid(u64::from(tag))),
        })
    }
}
