//! The sets of [`super::set`] as typed values: a set is one key, and its elements are the members of a
//! `set`, or the fields of a `map`.

use crate::plan::Workload;
use bytes::Bytes;
use tombolo_proto::v1::{self, operation::Action, value::Kind};

pub(super) fn addition(workload: Workload, element: u64) -> v1::Operation {
    let text = Bytes::from(element.to_string());
    let action = match element % 4 {
        _ if workload == Workload::Members => Action::SetAdd(single(element)),
        0 => Action::Assign(text),
        1 => Action::Enable(true),
        2 => Action::Maximum(text),
        _ => Action::Minimum(text),
    };
    operation(workload, element, action)
}

pub(super) fn removal(workload: Workload, element: u64) -> v1::Operation {
    let is_member = workload == Workload::Members;
    let action =
        if is_member { Action::SetRemove(single(element)) } else { Action::Delete(v1::Remove {}) };
    operation(workload, element, action)
}

fn single(element: u64) -> v1::SetValue {
    v1::SetValue { elements: vec![element.to_string().into()], ..Default::default() }
}

fn operation(workload: Workload, element: u64, action: Action) -> v1::Operation {
    let field_path = Vec::from_iter((workload == Workload::Fields).then(|| element.to_string()));
    v1::Operation { field_path, action: Some(action), ..Default::default() }
}

/// Anything else in a value is reported as an element that was never added.
pub(crate) fn elements(versions: &[v1::Version]) -> Vec<u64> {
    let parse = |name: &[u8]| String::from_utf8_lossy(name).parse().unwrap_or(u64::MAX);
    let of = |version: &v1::Version| match version.value.as_ref().and_then(|it| it.kind.as_ref()) {
        Some(Kind::Set(set)) => set.elements.iter().map(|it| parse(it)).collect(),
        Some(Kind::Map(map)) => map.fields.iter().map(|it| parse(it.name.as_bytes())).collect(),
        _ => vec![u64::MAX],
    };
    versions.iter().flat_map(of).collect()
}
