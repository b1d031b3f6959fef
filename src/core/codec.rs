//! Encoding primitives of all stored and replicated formats.
//!
//! Values are written with [`Writer`] and read with [`Reader`]. Integers are varints (LEB128)
//! unless their order or alignment matters, and byte strings are length-prefixed. A reader never
//! allocates more than the size of its input, and rejects trailing bytes. Invalid input causes an
//! error, never a panic.
//!
//! Types implement [`Codec`]: structs with `fields!`, enums with `variants!`, and by hand if not
//! every value is valid. `tests/encodings` pins the bytes of all formats.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};

/// The reason bytes could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends inside `what`.
    #[error("{what}: unexpected end of input")]
    Truncated { what: &'static str },
    /// A field has a value that no writer produces.
    #[error("{what}: invalid value {value}")]
    Invalid { what: &'static str, value: u64 },
    /// Written by a newer version, or in another format.
    #[error("{what}: unknown format version {version}; upgrade this node")]
    Version { what: &'static str, version: u8 },
    #[error("{what}: checksum mismatch")]
    Checksum { what: &'static str },
    #[error("{what}: authentication failed: wrong key or use, or modified content")]
    Authentication { what: &'static str },
    #[error("{what}: {actual} exceeds the limit of {limit}")]
    TooLarge { what: &'static str, actual: u64, limit: u64 },
    #[error("{what}: {bytes} unexpected bytes at the end")]
    LeftOver { what: &'static str, bytes: usize },
}

/// Appends fields to a growing buffer.
#[derive(Debug, Default)]
pub struct Writer {
    buffer: Vec<u8>,
    /// Within [`Self::measure`], the number of bytes so far. The buffer then stays empty.
    measured: Option<usize>,
}

impl Writer {
    /// An empty writer with room for `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        Self { buffer: Vec::with_capacity(capacity), measured: None }
    }

    /// The number of bytes that `write` writes. They are not stored, so `write` must not read them.
    #[inline]
    pub fn measure(write: impl FnOnce(&mut Self)) -> usize {
        let mut writer = Self { buffer: Vec::new(), measured: Some(0) };
        write(&mut writer);
        writer.measured.unwrap_or(0)
    }

    /// The bytes that `write` writes, in one allocation of exactly their length. [`Bytes`] would
    /// need a second allocation to keep track of spare capacity.
    pub fn exact(write: impl Fn(&mut Self)) -> Bytes {
        let mut writer = Self::with_capacity(Self::measure(&write));
        write(&mut writer);
        writer.finish()
    }

    /// Encodes `value` after a version byte, as [`Reader::read_all`] expects it.
    pub(crate) fn versioned(version: u8, value: &impl Codec) -> Bytes {
        Self::exact(|writer| {
            writer.u8(version);
            value.encode(writer);
        })
    }

    /// One byte.
    #[inline]
    pub fn u8(&mut self, value: u8) {
        match &mut self.measured {
            Some(measured) => *measured += 1,
            None => self.buffer.push(value),
        }
    }

    /// Eight bytes, little-endian.
    #[inline]
    pub fn fixed64(&mut self, value: u64) {
        self.raw(&value.to_le_bytes());
    }

    /// Four bytes, little-endian.
    #[inline]
    pub fn fixed32(&mut self, value: u32) {
        self.raw(&value.to_le_bytes());
    }

    /// One to ten bytes.
    #[inline]
    pub fn varint(&mut self, value: u64) {
        match &mut self.measured {
            Some(measured) => *measured += (value | 1).ilog2() as usize / 7 + 1,
            None => each_varint_byte(value, |byte| self.buffer.push(byte)),
        }
    }

    /// A length or count.
    #[inline]
    pub fn count(&mut self, value: usize) {
        self.varint(value as u64);
    }

    /// Length, then bytes.
    #[inline]
    pub fn bytes(&mut self, value: &[u8]) {
        self.count(value.len());
        self.raw(value);
    }

    /// Length, then the bytes that `write` writes.
    pub fn enclosed(&mut self, write: impl Fn(&mut Self)) {
        let length = Self::measure(&write);
        self.count(length);
        match &mut self.measured {
            Some(measured) => *measured += length,
            None => write(self),
        }
    }

    /// Bytes without a length.
    #[inline]
    pub fn raw(&mut self, value: &[u8]) {
        match &mut self.measured {
            Some(measured) => *measured += value.len(),
            None => self.buffer.extend_from_slice(value),
        }
    }

    pub fn as_slice(&self) -> &[u8] {
        &self.buffer
    }

    pub fn finish(self) -> Bytes {
        self.buffer.into()
    }
}

/// Passes the bytes of a varint to `put`.
#[inline]
pub(crate) fn each_varint_byte(mut value: u64, mut put: impl FnMut(u8)) {
    while value >= 0x80 {
        put((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    #[allow(clippy::cast_possible_truncation, reason = "below 0x80")]
    put(value as u8);
}

/// Reads fields from the front of a buffer. Byte fields share the input's memory.
#[derive(Debug)]
pub struct Reader {
    rest: Bytes,
    what: &'static str,
}

impl Reader {
    /// `what` names the input in errors.
    pub fn new(what: &'static str, input: Bytes) -> Self {
        Self { rest: input, what }
    }

    /// Reads all of `input`: the format version `known`, then a value.
    ///
    /// # Errors
    /// If the input is not a valid encoding, has another version, or is longer than the value.
    pub fn read_all<T>(
        what: &'static str,
        known: u8,
        input: Bytes,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        let mut reader = Self::new(what, input);
        reader.version(known)?;
        let value = read(&mut reader)?;
        reader.finish()?;
        Ok(value)
    }

    /// One byte.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.need(1)?;
        Ok(self.rest.get_u8())
    }

    /// Skips the next byte if it is `value`, and returns whether it was.
    pub fn skip_if(&mut self, value: u8) -> bool {
        let is_next = self.rest.first() == Some(&value);
        self.rest.advance(usize::from(is_next));
        is_next
    }

    /// A format version, which must be `known`.
    pub fn version(&mut self, known: u8) -> Result<(), DecodeError> {
        let version = self.u8()?;
        if version != known {
            return Err(DecodeError::Version { what: self.what, version });
        }
        Ok(())
    }

    /// Eight bytes, little-endian.
    pub fn fixed64(&mut self) -> Result<u64, DecodeError> {
        self.need(8)?;
        Ok(self.rest.get_u64_le())
    }

    /// Four bytes, little-endian.
    pub fn fixed32(&mut self) -> Result<u32, DecodeError> {
        self.need(4)?;
        Ok(self.rest.get_u32_le())
    }

    /// One to ten bytes; the shortest form only.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        if let Some(&byte @ ..0x80) = self.rest.first() {
            self.rest.advance(1);
            return Ok(u64::from(byte));
        }
        self.long_varint()
    }

    fn long_varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 || (byte == 0 && shift > 0) {
                return Err(self.invalid(bits));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(self.invalid(value))
    }

    /// A varint that fits 32 bits.
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        let value = self.varint()?;
        u32::try_from(value).map_err(|_| self.invalid(value))
    }

    /// A varint that fits 16 bits.
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        let value = self.varint()?;
        u16::try_from(value).map_err(|_| self.invalid(value))
    }

    /// A count of items of at least `item_bytes` each. Rejects counts that exceed the input.
    #[inline]
    pub fn count(&mut self, item_bytes: usize) -> Result<usize, DecodeError> {
        let value = self.varint()?;
        let limit = self.rest.len() / item_bytes.max(1);
        match usize::try_from(value) {
            Ok(count) if count <= limit => Ok(count),
            _ => Err(DecodeError::Truncated { what: self.what }),
        }
    }

    /// A count of items of at least `item_bytes` each, then the items.
    pub(crate) fn list<T>(
        &mut self,
        item_bytes: usize,
        read: impl Fn(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.count(item_bytes)?;
        // Items are larger in memory than in the input, which may turn out to be invalid.
        let mut items = Vec::with_capacity(count.min(256));
        for _ in 0..count {
            items.push(read(self)?);
        }
        Ok(items)
    }

    /// Length, then bytes.
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.count(1)?;
        Ok(self.rest.split_to(length))
    }

    /// `length` bytes.
    pub fn raw(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        self.need(length)?;
        Ok(self.rest.split_to(length))
    }

    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Checks that the input is used up.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            return Ok(());
        }
        Err(DecodeError::LeftOver { what: self.what, bytes: self.rest.len() })
    }

    /// The error for an invalid value in this input.
    pub fn invalid(&self, value: u64) -> DecodeError {
        DecodeError::Invalid { what: self.what, value }
    }

    fn need(&self, length: usize) -> Result<(), DecodeError> {
        if self.rest.len() < length {
            return Err(DecodeError::Truncated { what: self.what });
        }
        Ok(())
    }
}

/// A type that can be part of larger encodings.
pub trait Codec: Sized {
    /// The length of the shortest encoding, which bounds the number of values in an input.
    const BYTES_MIN: usize;

    fn encode(&self, writer: &mut Writer);

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError>;
}

/// Implements [`Codec`] for a struct: its fields, in the order listed.
#[macro_export]
macro_rules! fields {
    ($type:ident { $($field:tt),+ $(,)? }) => {
        impl $crate::codec::Codec for $type {
            const BYTES_MIN: usize = 0 $(+ $crate::codec::bytes_min(|it: &Self| &it.$field))+;

            fn encode(&self, writer: &mut $crate::codec::Writer) {
                $($crate::codec::Codec::encode(&self.$field, writer);)+
            }

            fn decode(
                reader: &mut $crate::codec::Reader,
            ) -> Result<Self, $crate::codec::DecodeError> {
                Ok(Self { $($field: $crate::codec::Codec::decode(reader)?),+ })
            }
        }
    };
}
pub use fields;

/// Implements [`Codec`] for an enum: a byte for the variant, then its fields. `else` gives the
/// error for unknown variants, if it is not the one for invalid values.
#[macro_export]
macro_rules! variants {
    ($type:ident {
        $($tag:tt = $variant:ident $(($($field:ident),+))?),+ $(,)?
    } $(else $unknown:ident => $error:expr)?) => {
        impl $crate::codec::Codec for $type {
            const BYTES_MIN: usize = 1;

            fn encode(&self, writer: &mut $crate::codec::Writer) {
                match self {
                    $(Self::$variant $(($($field),+))? => {
                        writer.u8($tag);
                        $($($crate::codec::Codec::encode($field, writer);)+)?
                    })+
                }
            }

            fn decode(
                reader: &mut $crate::codec::Reader,
            ) -> Result<Self, $crate::codec::DecodeError> {
                match reader.u8()? {
                    $($tag => {
                        $($(let $field = $crate::codec::Codec::decode(reader)?;)+)?
                        Ok(Self::$variant $(($($field),+))?)
                    })+
                    $($unknown => Err($error),)?
                    #[allow(unreachable_patterns, reason = "with `else`")]
                    tag => Err(reader.invalid(u64::from(tag))),
                }
            }
        }
    };
}
pub use variants;

/// The [`Codec::BYTES_MIN`] of a field, inferred from a function that borrows it, because the macro
/// has only the names of the fields.
pub const fn bytes_min<T, F: Codec>(_field: fn(&T) -> &F) -> usize {
    F::BYTES_MIN
}

/// Implements [`Codec`] for a small type by two functions.
macro_rules! scalar {
    ($type:ty, $bytes_min:expr, $write:expr, $read:expr $(,)?) => {
        impl $crate::codec::Codec for $type {
            const BYTES_MIN: usize = $bytes_min;

            fn encode(&self, writer: &mut $crate::codec::Writer) {
                let write: fn(&mut $crate::codec::Writer, Self) = $write;
                write(writer, *self);
            }

            fn decode(
                reader: &mut $crate::codec::Reader,
            ) -> Result<Self, $crate::codec::DecodeError> {
                let read: fn(
                    &mut $crate::codec::Reader,
                ) -> Result<Self, $crate::codec::DecodeError> = $read;
                read(reader)
            }
        }
    };
}
pub(crate) use scalar;

/// Implements [`Codec`] for a type with its own format version, as a length-prefixed byte string.
/// The type has the functions `write_to` and `from_bytes`.
macro_rules! enclosed {
    ($type:ty, $bytes_min:expr) => {
        impl $crate::codec::Codec for $type {
            const BYTES_MIN: usize = $bytes_min;

            fn encode(&self, writer: &mut $crate::codec::Writer) {
                writer.enclosed(|writer| self.write_to(writer));
            }

            fn decode(
                reader: &mut $crate::codec::Reader,
            ) -> Result<Self, $crate::codec::DecodeError> {
                Self::from_bytes(reader.bytes()?)
            }
        }
    };
}
pub(crate) use enclosed;

scalar!(u16, 1, |writer, it| writer.varint(u64::from(it)), Reader::u16);
scalar!(u32, 1, |writer, it| writer.varint(u64::from(it)), Reader::u32);
scalar!(u64, 1, Writer::varint, Reader::varint);
// Only for indexes into lists, which fit in 32 bits.
scalar!(usize, 1, Writer::count, |reader| Ok(reader.u32()? as usize));
scalar!(i64, 8, |writer, it| writer.fixed64(it.cast_unsigned()), |reader| {
    reader.fixed64().map(u64::cast_signed)
});
scalar!(bool, 1, |writer, it| writer.u8(u8::from(it)), |reader| match reader.u8()? {
    0 => Ok(false),
    1 => Ok(true),
    byte => Err(reader.invalid(u64::from(byte))),
});

impl Codec for Bytes {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        writer.bytes(self);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.bytes()
    }
}

impl Codec for String {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        writer.bytes(self.as_bytes());
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let bytes = reader.bytes()?;
        Self::from_utf8(bytes.to_vec()).map_err(|_| reader.invalid(0))
    }
}

impl<T: Codec> Codec for Option<T> {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        self.is_some().encode(writer);
        if let Some(value) = self {
            value.encode(writer);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        bool::decode(reader)?.then(|| T::decode(reader)).transpose()
    }
}

/// A flag that was added to an encoding, directly before an `Option` or a `bool`. Unless it is set, it takes no byte.
pub(crate) struct AddedFlag(pub(crate) bool);

impl AddedFlag {
    /// Neither begins with it, so a reader that does not know the flag fails.
    const SET: u8 = 0xe5;
}

impl Codec for AddedFlag {
    const BYTES_MIN: usize = 0;

    fn encode(&self, writer: &mut Writer) {
        if self.0 {
            writer.u8(Self::SET);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self(reader.skip_if(Self::SET)))
    }
}

/// An optional field that was added to a released format, like an `AddedFlag`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Added<T>(pub Option<T>);

impl<T: Codec> Codec for Added<T> {
    const BYTES_MIN: usize = 0;

    fn encode(&self, writer: &mut Writer) {
        AddedFlag(self.0.is_some()).encode(writer);
        self.0.iter().for_each(|it| it.encode(writer));
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        AddedFlag::decode(reader)?.0.then(|| T::decode(reader)).transpose().map(Self)
    }
}

impl<T: Codec> Codec for Box<T> {
    const BYTES_MIN: usize = T::BYTES_MIN;

    fn encode(&self, writer: &mut Writer) {
        T::encode(self, writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        T::decode(reader).map(Self::new)
    }
}

impl<T: Codec> Codec for Vec<T> {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        writer.count(self.len());
        self.iter().for_each(|value| value.encode(writer));
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.list(T::BYTES_MIN, T::decode)
    }
}

impl<T: Codec + Ord> Codec for BTreeSet<T> {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        writer.count(self.len());
        self.iter().for_each(|value| value.encode(writer));
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Vec::<T>::decode(reader).map(Self::from_iter)
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    const BYTES_MIN: usize = A::BYTES_MIN + B::BYTES_MIN;

    fn encode(&self, writer: &mut Writer) {
        self.0.encode(writer);
        self.1.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok((A::decode(reader)?, B::decode(reader)?))
    }
}

impl<K: Codec + Ord, V: Codec> Codec for BTreeMap<K, V> {
    const BYTES_MIN: usize = 1;

    fn encode(&self, writer: &mut Writer) {
        writer.count(self.len());
        for (key, value) in self {
            key.encode(writer);
            value.encode(writer);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Vec::<(K, V)>::decode(reader).map(Self::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn varints_round_trip(value in any::<u64>()) {
            let mut writer = Writer::default();
            writer.varint(value);
            let mut reader = Reader::new("test", writer.finish());
            prop_assert_eq!(reader.varint(), Ok(value));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn measuring_gives_the_length_of_the_encoding(
            bits: u64, shift in 0..64, bytes in prop::collection::vec(any::<u8>(), 0..300),
        ) {
            let write = |writer: &mut Writer| {
                writer.u8(1);
                writer.fixed32(2);
                writer.fixed64(bits);
                writer.varint(bits >> shift);
                writer.enclosed(|writer| writer.bytes(&bytes));
            };
            let mut plain = Writer::default();
            write(&mut plain);
            prop_assert_eq!(Writer::measure(write), plain.as_slice().len());
            prop_assert_eq!(Writer::exact(write), plain.finish());
        }

        #[test]
        fn decoding_random_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let mut reader = Reader::new("test", Bytes::from(bytes));
            while reader.remaining() > 0 {
                if reader.varint().and_then(|_| reader.bytes()).is_err() {
                    break;
                }
            }
        }
    }

    #[test]
    fn only_the_shortest_form_of_a_varint_is_accepted() {
        let mut reader = Reader::new("test", Bytes::from_static(&[0x80, 0x00]));
        assert!(matches!(reader.varint(), Err(DecodeError::Invalid { .. })));
        let mut reader = Reader::new("test", Bytes::from_static(&[0xff; 10]));
        assert!(matches!(reader.varint(), Err(DecodeError::Invalid { .. })));
    }

    #[test]
    fn a_count_that_exceeds_the_input_is_rejected_before_allocation() {
        let mut reader = Reader::new("test", Bytes::from_static(&[0xff, 0xff, 0x03, 1, 2]));
        assert_eq!(reader.bytes(), Err(DecodeError::Truncated { what: "test" }));
    }
}
