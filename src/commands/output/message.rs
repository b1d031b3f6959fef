//! Messages of the protocol as JSON output.

use serde::{Serialize, Serializer, ser::Error as _};
use tombolo_client::proto as v1;
use tombolo_json::{Json, Style};

/// A message that commands print.
pub(crate) trait Printed: prost::Message {
    const FULL_NAME: &str;
}

macro_rules! printed {
    ($($name:ident)*) => {$(
        impl Printed for v1::$name {
            const FULL_NAME: &str = concat!("tombolo.v1.", stringify!($name));
        }
    )*};
}

printed! {
    BackgroundTask ClusterEvent GetLoadResponse GetSplitResponse NodeEncryption SlowCall
    AtRisk ConflictStats GetClusterResponse IndexStatus PolicyPlan
    DataSize ContinuousBackup FailedBackup GetOverviewResponse GetPlacementResponse Link MergeError NamespacePolicy Node
    PolicyVersion RecoverShardsResponse Region Problem RegionChange RegionProgress Shard Tombstones Trial User VerifiedBackup
}

/// A message in the JSON form of the HTTP API.
pub(crate) struct MessageJson {
    name: &'static str,
    encoded: Vec<u8>,
    style: Style,
    fields: Option<&'static str>,
}

impl MessageJson {
    pub(crate) fn new<M: Printed>(message: &M) -> Self {
        let encoded = message.encode_to_vec();
        Self { name: M::FULL_NAME, encoded, style: Style::Api, fields: None }
    }

    /// In [`Style::Coarse`], for commands that were released with it.
    pub(crate) fn coarse(message: &impl Printed) -> Self {
        Self { style: Style::Coarse, ..Self::new(message) }
    }

    /// Only the fields with these names, which are separated by spaces, in this order.
    pub(crate) fn only(self, fields: &'static str) -> Self {
        Self { fields: Some(fields), ..self }
    }
}

impl Serialize for MessageJson {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self { name, ref encoded, style, fields } = *self;
        let descriptor = tombolo_json::descriptors().get_message_by_name(name);
        let descriptor =
            descriptor.ok_or_else(|| S::Error::custom(format!("no message {name}")))?;
        Json { descriptor: &descriptor, message: encoded, style, fields }.serialize(out)
    }
}
