//! Shows the result of a merge function.

use crate::output::{MessageJson, ValueJson, show_value};
use serde::Serialize;
use tombolo_client::Merged;

/// The fields that a key with several versions gets in JSON.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MergeJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    merged: Option<MergedJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    merge_error: Option<MessageJson>,
}

#[derive(Serialize)]
pub(super) struct MergedJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<ValueJson>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
}

impl MergedJson {
    /// `None` is a deletion.
    pub(super) fn new(value: Option<&[u8]>) -> Self {
        Self { value: value.map(ValueJson::of_bytes), deleted: value.is_none() }
    }
}

impl MergeJson {
    pub(crate) fn new(merged: Option<&Merged>) -> Self {
        let result = |value| Self { merged: Some(MergedJson::new(value)), merge_error: None };
        match merged {
            Some(Merged::Value(value)) => result(Some(&value[..])),
            Some(Merged::Deleted) => result(None),
            Some(Merged::Failed(error)) => {
                Self { merged: None, merge_error: Some(MessageJson::coarse(error)) }
            }
            _ => Self::default(),
        }
    }
}

/// The result for a table; `None` if there is none.
pub(crate) fn show_merged(merged: &Merged) -> Option<String> {
    match merged {
        Merged::Value(value) => Some(show_value(value)),
        Merged::Deleted => Some("(deleted)".to_owned()),
        _ => None,
    }
}

/// A sentence about the conflict, for standard error.
pub(crate) fn describe_merged(merged: &Merged, versions: usize) -> String {
    match merged {
        Merged::Failed(error) => {
            let cause = tombolo_text::printable(&error.message);
            format!("{versions} concurrent values are not merged: {cause}")
        }
        Merged::Deleted => format!("the merge function deletes {versions} concurrent values"),
        _ => format!("the merge function has merged {versions} concurrent values"),
    }
}
