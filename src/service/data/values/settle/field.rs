//! The write that restores the lost value of a field, in a document or a map.

use tombolo_core::{
    Content, Rule,
    command::{Check, Condition, Write},
    document::Edit,
    element::Element,
    typed::{Action, Mutation},
};
use tombolo_edge::reason::Reason;
use tonic::Status;

use super::Settlement;
use crate::values::documents;

/// Assigns `lost` to the field whose record has this key, unless the document, or the field of the map, has
/// changed. The other fields stay as they are.
pub(super) fn assignment(
    Settlement { namespace, context, request, .. }: &Settlement,
    record_key: &[u8],
    lost: &Content,
) -> Result<Write, Status> {
    let (Some(Element { key, path, .. }), Some(value)) =
        (Element::from_key(record_key), lost.data().cloned())
    else {
        return Err(Reason::Internal.status("the conflict has no value of a field", &[]));
    };
    let (condition, mutation) = if namespace.rule == Rule::Json {
        let mutation = documents::mutation(key, Edit::assign(path, value), None);
        (Condition::ContextCurrent(context.clone()), mutation)
    } else {
        let condition = Condition::FieldCurrent(context.clone(), path.clone());
        let (action, expire) = (Action::Assign(value), lost.expire());
        (condition, Mutation { key, path, action, context: None, expire })
    };
    Ok(Write {
        request: *request,
        checks: vec![Check { key: mutation.key.clone(), condition }],
        mutations: vec![mutation],
        ..Write::new(namespace)
    })
}
