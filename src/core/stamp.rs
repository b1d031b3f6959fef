//! Stamps: who made a change, and when.
//!
//! The times of a change's writes cannot tell. They order the writes of a key, so an expiry or a deletion in place has
//! the time of its value. Only the change log has stamps; records do not.

use bytes::Bytes;

use crate::{
    codec::{Codec, DecodeError, Reader, Writer, variants},
    hlc::HybridTime,
    intent::Intent,
};

/// Who has made a change, and when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// By the clock of the origin's leader. In a command, zero stands for the command's time.
    pub made: HybridTime,
    /// Empty if the caller was not identified.
    pub user: Bytes,
    /// The number of the client, unless the change has a request whose id names it; otherwise 0.
    pub client: u64,
    pub purpose: Purpose,
    /// In the order of their writes. Absent in a command, in the region's own work, in the parts of a large deletion, and
    /// below [`crate::level::INTENTS`].
    pub intents: Option<Vec<Intent>>,
}

/// What a change is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// A client's request, whose writes belong together.
    #[default]
    Request,
    /// A client's independent writes, which share a commit only for speed.
    Batch,
    /// The region's own work: an expiry, the settlement of a conflict, or the reversal of a duplicate.
    Upkeep,
    /// It removes the writes that the plan with this id selects.
    Undo(u64),
    /// It brings those writes back.
    Redo(u64),
}

/// The encoding in a command.
impl Codec for Stamp {
    const BYTES_MIN: usize = HybridTime::BYTES_MIN + 3;

    fn encode(&self, writer: &mut Writer) {
        self.made.encode(writer);
        self.user.encode(writer);
        self.client.encode(writer);
        self.purpose.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let ((made, user), (client, purpose)) = Codec::decode(reader)?;
        Ok(Self { made, user, client, purpose, intents: None })
    }
}

variants!(Purpose { 0 = Request, 1 = Batch, 2 = Upkeep, 3 = Undo(plan), 4 = Redo(plan) });

/// In a change, these flags precede the fields that differ from their usual values.
const MADE: u8 = 1;
const USER: u8 = 2;
const CLIENT: u8 = 4;
const PURPOSE: u8 = 8;
/// The list of intents is empty, or follows.
const NO_INTENTS: u8 = 16;
const INTENTS: u8 = 32;

impl Stamp {
    /// The encoding in a change whose latest write has this `time`. It usually has one byte, and the user's name.
    pub(crate) fn encode_beside(&self, time: HybridTime, writer: &mut Writer) {
        let flags = self.flags(time);
        writer.u8(flags);
        if flags & MADE != 0 {
            self.made.encode(writer);
        }
        if flags & USER != 0 {
            self.user.encode(writer);
        }
        if flags & CLIENT != 0 {
            writer.fixed64(self.client);
        }
        if flags & PURPOSE != 0 {
            self.purpose.encode(writer);
        }
        if let Some(intents) = self.intents.as_ref().filter(|_| flags & INTENTS != 0) {
            intents.encode(writer);
        }
    }

    pub(crate) fn decode_beside(
        time: HybridTime,
        reader: &mut Reader,
    ) -> Result<Self, DecodeError> {
        let flags = reader.u8()?;
        let stamp = Self {
            made: if flags & MADE != 0 { Codec::decode(reader)? } else { time },
            user: if flags & USER != 0 { reader.bytes()? } else { Bytes::new() },
            client: if flags & CLIENT != 0 { reader.fixed64()? } else { 0 },
            purpose: if flags & PURPOSE != 0 { Codec::decode(reader)? } else { Purpose::Request },
            intents: match flags & INTENTS {
                0 => (flags & NO_INTENTS != 0).then(Vec::new),
                _ => Some(Codec::decode(reader)?),
            },
        };
        // Equal changes must have equal bytes.
        if stamp.flags(time) == flags { Ok(stamp) } else { Err(reader.invalid(flags.into())) }
    }

    fn flags(&self, time: HybridTime) -> u8 {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        flag(self.made != time, MADE)
            | flag(!self.user.is_empty(), USER)
            | flag(self.client != 0, CLIENT)
            | flag(self.purpose != Purpose::Request, PURPOSE)
            | self
                .intents
                .as_ref()
                .map_or(0, |list| if list.is_empty() { NO_INTENTS } else { INTENTS })
    }
}
