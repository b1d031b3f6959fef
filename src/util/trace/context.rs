//! The position in a trace that one process passes to the next, in the format of W3C Trace Context.

use std::{fmt, num::NonZeroU64, num::NonZeroU128, str::FromStr};

/// The name of the header, and of the gRPC metadata.
pub const TRACEPARENT: &str = "traceparent";

/// A span of a distributed trace, and whether the trace is recorded.
///
/// It is parsed from, and displayed as, the value of a W3C `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    // Bytes, because the alignment of `u128` would make the future of every request larger.
    trace_id: [u8; 16],
    span_id: NonZeroU64,
    is_sampled: bool,
}

/// A text is not the value of a `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid traceparent: expected 00-TRACE-SPAN-FLAGS with 32, 16 and 2 lowercase hex digits")]
#[non_exhaustive]
pub struct InvalidTraceparent;

impl TraceContext {
    /// `None` if an id is all zeros, as it is outside of any span.
    pub fn new(trace_id: [u8; 16], span_id: [u8; 8], is_sampled: bool) -> Option<Self> {
        let span_id = NonZeroU64::new(u64::from_be_bytes(span_id))?;
        (trace_id != [0; 16]).then_some(Self { trace_id, span_id, is_sampled })
    }

    pub fn trace_id(&self) -> [u8; 16] {
        self.trace_id
    }

    pub fn span_id(&self) -> [u8; 8] {
        self.span_id.get().to_be_bytes()
    }

    /// Whether the trace is recorded.
    pub fn is_sampled(&self) -> bool {
        self.is_sampled
    }

    /// The first span of a new trace.
    pub(crate) fn root() -> Self {
        let trace_id = rand::random::<NonZeroU128>().get().to_be_bytes();
        Self { trace_id, span_id: rand::random(), is_sampled: true }
    }

    /// A new, recorded span of the same trace.
    pub(crate) fn child(self) -> Self {
        Self { span_id: rand::random(), is_sampled: true, ..self }
    }

    pub(crate) fn unsampled(self) -> Self {
        Self { is_sampled: false, ..self }
    }

    /// The trace's id as viewers show it.
    pub(crate) fn trace_text(&self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.trace_id))
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace_id = u128::from_be_bytes(self.trace_id);
        write!(f, "00-{trace_id:032x}-{:016x}-{:02x}", self.span_id, u8::from(self.is_sampled))
    }
}

impl FromStr for TraceContext {
    type Err = InvalidTraceparent;

    fn from_str(text: &str) -> Result<Self, InvalidTraceparent> {
        parse(text).ok_or(InvalidTraceparent)
    }
}

fn parse(text: &str) -> Option<TraceContext> {
    let mut fields = text.split('-');
    let mut hex = |digits: usize| {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let field = fields.next().filter(|it| it.len() == digits && it.bytes().all(is_digit))?;
        u128::from_str_radix(field, 16).ok()
    };
    let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
    // Later versions may add fields.
    if version == 0xff || (version == 0 && fields.next().is_some()) {
        return None;
    }
    let span_id = u64::try_from(span_id).ok()?.to_be_bytes();
    TraceContext::new(trace_id.to_be_bytes(), span_id, flags & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "00-000102030405060708090a0b0c0d0e0f-00000000000000a1-01";

    #[test]
    fn a_traceparent_is_displayed_as_it_was_parsed() {
        let context: TraceContext = VALID.parse().unwrap();
        assert_eq!(context.to_string(), VALID);
        assert_eq!((context.trace_id()[15], context.span_id()[7]), (0x0f, 0xa1));
        assert!(context.is_sampled());
    }

    #[test]
    fn later_versions_and_other_flags_are_accepted() {
        let later = format!("01{}02-more", &VALID[2..53]);
        assert_eq!(later.parse(), VALID.parse().map(TraceContext::unsampled));
    }

    #[test]
    fn malformed_values_are_refused() {
        let malformed = [
            String::new(),
            VALID[..54].to_owned(),
            VALID.to_uppercase(),
            format!("{VALID}-more"),
            format!("ff{}", &VALID[2..]),
            VALID.replace("a1", "00"),
            VALID.replace("-00000000000000a1", "-+0000000000000a1"),
            VALID.replace("a1", "é"),
            format!("00-{:032}-00000000000000a1-01", 0),
        ];
        for text in malformed {
            assert_eq!(text.parse::<TraceContext>(), Err(InvalidTraceparent), "{text}");
        }
    }
}
