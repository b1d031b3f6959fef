//! The encoding of feeds between the nodes of a region. It is never stored.

use tombolo_core::{
    DecodeError,
    codec::{Codec, Reader, Writer, fields, variants},
    feed::ChangesOf,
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
}

impl Codec for FeedRequest {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        Codec::encode(&self.namespace, writer);
        Codec::encode(&self.rule, writer);
        Codec::encode(&self.filter, writer);
        Codec::encode(&self.previous_bytes_max, writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            namespace: Codec::decode(reader)?,
            rule: Codec::decode(reader)?,
            filter: Codec::decode(reader)?,
            previous_bytes_max: Codec::decode(reader)?,
            changes_of: ChangesOf::SentKeys,
        })
    }
}

fields!(FeedHead { frontier, witnesses, is_served, index });
fields!(FeedBatch { reset, events, records, is_done, moved, waits, head });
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

variants!(Previous { 0 = Unknown, 1 = TooLarge, 2 = Known(sibling) });
