//! The stored result of a request, which is returned when the request is repeated.

use bytes::Bytes;

use super::{Trail, typed::RejectedMutation, write::WriteResult};
use crate::{
    codec::{Codec, DecodeError, Reader, Writer, enclosed},
    hlc::HybridTime,
    id::Dot,
};

/// The result of a request that this region executed, or whose change it has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestResult {
    pub executed_at: HybridTime,
    /// The hash of the request ([`super::Write::fingerprint`]). Another write with the same id is
    /// rejected.
    pub fingerprint: u64,
    pub answer: Answer,
    pub trail: Option<Trail>,
}

/// The outcome of a request when it was executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Written {
        /// The first write of the request's change; `None` if the request changed nothing.
        first: Option<Dot>,
        /// For a change of another region, one for each of its writes. Their context is the
        /// origin's frontier, which includes the context of each key.
        results: Vec<WriteResult>,
    },
    /// The indexes of the checks that did not hold.
    ChecksFailed(Vec<usize>),
    MutationRejected(RejectedMutation),
}

impl Answer {
    /// Joins the failures of two parts of a request as one shard would report them: checks precede mutations.
    pub(crate) fn with_failure(self, other: Option<Self>) -> Self {
        match (self, other) {
            (Self::ChecksFailed(mut checks), Some(Self::ChecksFailed(more))) => {
                checks.extend(more);
                checks.sort_unstable();
                checks.dedup();
                Self::ChecksFailed(checks)
            }
            (Self::MutationRejected(own), Some(Self::MutationRejected(other)))
                if other.mutation < own.mutation =>
            {
                Self::MutationRejected(other)
            }
            (_, Some(checks @ Self::ChecksFailed(_))) => checks,
            (own, _) => own,
        }
    }
}

const RESULT_VERSION: u8 = 3;
/// Marks a trail before the answer. No answer begins with this byte.
const TRAIL: u8 = 0xff;

enclosed!(RequestResult, 18);

impl RequestResult {
    /// The encoding, with its format version.
    pub fn to_bytes(&self) -> Bytes {
        Writer::exact(|writer| self.write_to(writer))
    }

    fn write_to(&self, writer: &mut Writer) {
        writer.u8(RESULT_VERSION);
        self.executed_at.encode(writer);
        writer.fixed64(self.fingerprint);
        if let Some(trail) = &self.trail {
            writer.u8(TRAIL);
            trail.encode(writer);
        }
        self.answer.encode(writer);
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::read_all("request outcome", RESULT_VERSION, bytes, |reader| {
            let executed_at = HybridTime::decode(reader)?;
            let fingerprint = reader.fixed64()?;
            let trail = if reader.skip_if(TRAIL) { Some(Trail::decode(reader)?) } else { None };
            Ok(Self { executed_at, fingerprint, answer: Answer::decode(reader)?, trail })
        })
    }
}

impl Codec for Answer {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        match self {
            // Encodes the tag 0 or 1, for whether there is a first write.
            Self::Written { first, results } => {
                first.encode(writer);
                results.encode(writer);
            }
            Self::ChecksFailed(checks) => {
                writer.u8(2);
                checks.encode(writer);
            }
            Self::MutationRejected(rejected) => {
                writer.u8(3);
                rejected.encode(writer);
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Written { first: None, results: Vec::decode(reader)? },
            1 => {
                let (first, results) = Codec::decode(reader)?;
                Self::Written { first: Some(first), results }
            }
            2 => Self::ChecksFailed(Vec::decode(reader)?),
            3 => Self::MutationRejected(RejectedMutation::decode(reader)?),
            tag => return Err(reader.invalid(u64::from(tag))),
        })
    }
}
