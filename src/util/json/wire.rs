//! Reads the fields of an encoded message in place.

use prost::encoding::{WireType, decode_key, decode_varint};

/// One value as it is encoded. The default is that of every type.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Raw<'a> {
    pub(crate) number: u64,
    /// Only if it has a length.
    pub(crate) bytes: Option<&'a [u8]>,
}

impl<'a> Raw<'a> {
    /// Takes the next value from `input`; `None` if that is malformed.
    pub(crate) fn read(kind: WireType, input: &mut &'a [u8]) -> Option<Self> {
        let number = match kind {
            WireType::Varint | WireType::LengthDelimited => decode_varint(input).ok()?,
            WireType::SixtyFourBit => u64::from_le_bytes(*input.split_off(..8)?.first_chunk()?),
            WireType::ThirtyTwoBit => {
                u32::from_le_bytes(*input.split_off(..4)?.first_chunk()?).into()
            }
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let bytes = match kind {
            WireType::LengthDelimited => Some(input.split_off(..usize::try_from(number).ok()?)?),
            _ => None,
        };
        Some(Self { number, bytes })
    }

    pub(crate) fn bytes(self) -> &'a [u8] {
        self.bytes.unwrap_or_default()
    }
}

/// The values of a message with the numbers of their fields. An item is `None` if the rest is malformed.
pub(crate) fn values(mut message: &[u8]) -> impl Iterator<Item = Option<(u32, Raw<'_>)>> {
    std::iter::from_fn(move || {
        (!message.is_empty()).then(|| {
            let (field, kind) = decode_key(&mut message).ok()?;
            Some((field, Raw::read(kind, &mut message)?))
        })
    })
}

/// The value of the field with this number in an encoded message, if it is set and has the type `bytes`.
pub fn bytes_in(message: &[u8], field: u32) -> Option<&[u8]> {
    let valid = values(message).map_while(std::convert::identity);
    valid.filter(|(number, _)| *number == field).last()?.1.bytes
}
