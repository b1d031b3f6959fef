//! Reads what people save or type, and shows it safely.
//!
//! Every file that a person may have edited is read through this crate, so that all of them accept
//! the same encodings and line ends, and none is read without a limit.
//!
//! ```
//! let text = tombolo_text::read_text_from(&b"\xef\xbb\xbfa\r\nb\r"[..], 1024).unwrap();
//! assert_eq!(text, "a\nb\n");
//! assert_eq!(tombolo_text::parse_size("256MiB"), Ok(256 << 20));
//! ```

mod encoding;
mod file;
mod printable;
mod secrets;
mod value;
mod warning;

pub use encoding::{Decoder, decode};
pub use file::{
    ReadError, SMALL_FILE_BYTES_MAX, read, read_from, read_pem, read_text, read_text_from,
};
pub use printable::{lookalike_hint, printable};
pub use secrets::hide_secrets;
pub use value::{
    DURATION_MAX, TIME_MAX_SECONDS, clamp_time, expand_home, parse_duration, parse_size, parse_time,
};
pub use warning::Warning;
