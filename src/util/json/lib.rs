//! The JSON form of the public API, derived from the descriptors of the protocol files.
//!
//! It is proto3 JSON, except that keys and values are text if they are UTF-8, and that replies
//! contain default values. `docs/reference/http.md` describes it.
//!
//! ```
//! use prost::Message as _;
//! use prost_reflect::DynamicMessage;
//!
//! let descriptor = tombolo_json::descriptors().get_message_by_name("tombolo.v1.Value").unwrap();
//! let mut value = DynamicMessage::new(descriptor.clone());
//! tombolo_json::merge(&mut value, br#"{"dataBase64": "aGk"}"#).unwrap();
//! let json = serde_json::to_string(&tombolo_json::Json::new(&descriptor, &value.encode_to_vec()));
//! assert_eq!(json.unwrap(), r#"{"data":"hi"}"#);
//! ```
//!
//! Invariants:
//! * Reading what [`Json`] has written gives the same message.
//! * Input never overwrites other input: a second value for a field is an error.
//! * Errors name the field, and never quote its value.
//!
//! Not here: routes and headers (`tombolo-http`).

mod form;
mod limits;
mod read;
mod scalar;
mod schema;
#[cfg(test)]
mod tests;
mod wire;
mod write;

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

pub use form::{base64, text_or_base64, unbase64};
pub use limits::{PARTS_MAX, has_parts, parts_max, too_many_parts};
pub use read::{JsonError, merge};
pub use scalar::{assign, assign_text, parse_switch};
pub use schema::{Direction, Schemas, comment};
pub use wire::bytes_in;
pub use write::{Json, Style};

/// The descriptors of the public API.
pub fn descriptors() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(tombolo_proto::v1::FILE_DESCRIPTOR_SET)
            .expect("the protobuf compiler has generated the descriptors")
    });
    &POOL
}
