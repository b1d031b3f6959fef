//! The encoding of feeds between the nodes of a region. It is never stored.

use tombolo_core::{
    DecodeError,
    codec::{Codec, Reader, Writer},
    record::{Delta, Eviction},
};

use super::{Event, FeedBatch, FeedHead, FeedRequest, Previous};

/// Encodes a value as the fields that a pattern binds, in the order listed.
macro_rules! bound_fields {
    ($type:ident $fields:tt as $($field:ident),+) => {
        impl Codec for $type {
            const BYTES_MIN: usize = 1;

            fn encode(&self, writer: &mut Writer) {
                let Self $fields = self;
                $($field.encode(writer);)+
            }

            fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
                $(let $field = Codec::decode(reader)?;)+
                Ok(Self $fields)
            }
        }
    };
    ($type:ident { $($field:ident),+ }) => {
        bound_fields!($type { $($field),+ } as $($field),+);
    };
}

bound_fields!(FeedRequest { namespace, rule, filter, previous_bytes_max });
bound_fields!(FeedHead { frontier, is_served, index });
bound_fields!(FeedBatch { reset, events, records, is_done, moved, waits, head });
bound_fields!(
    Event {
        delta: Delta { key, sibling, supersedes, evicted: Eviction { dots, cause } },
        group_first_seq,
        group_size,
        previous,
        conflict,
        is_current
    } as key,
    sibling,
    supersedes,
    dots,
    cause,
    group_first_seq,
    group_size,
    previous,
    conflict,
    is_current
);

impl Codec for Previous {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Unknown => writer.u8(0),
            Self::TooLarge => writer.u8(1),
            Self::Known(sibling) => {
                writer.u8(2);
                sibling.encode(writer);
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8()? {
            0 => Ok(Self::Unknown),
            1 => Ok(Self::TooLarge),
            2 => Codec::decode(reader).map(Self::Known),
            tag => Err(reader.invalid(u64::from(tag))),
        }
    }
}
