//! A schema for the documents of the load generator.

use anyhow::ensure;
use serde_json::json;
use tombolo_client::proto as v1;

use crate::calls::{self, NAMESPACE};
use crate::servers::Servers;

/// Makes the servers check every put against [`schema`].
///
/// # Errors
/// If they refuse the schema, or do not enforce it.
pub(crate) async fn enforce(servers: &Servers) -> anyhow::Result<()> {
    let client = calls::connect(servers.endpoints.clone()).await?;
    let schema = Some(v1::Attachment { content: schema().to_string().into(), hash: String::new() });
    calls::apply_policy(&client, v1::NamespacePolicy { schema, ..Default::default() }).await?;
    let refusal = client.namespace(NAMESPACE).put("empty", "{}").await.err();
    let is_enforced = refusal.is_some_and(|it| it.reason() == Some("SCHEMA_VIOLATION"));
    ensure!(is_enforced, "the servers do not enforce the schema");
    Ok(())
}

/// Constrains every field of the orders that `tombolo bench --documents` writes.
fn schema() -> serde_json::Value {
    let object = |properties: serde_json::Value| {
        let required: Vec<_> =
            properties.as_object().into_iter().flat_map(|it| it.keys()).collect();
        json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
    };
    let text = |max: u32| json!({"type": "string", "maxLength": max});
    let mut order = object(json!({
        "id": {"type": "string", "pattern": "^order-[a-z]{12}$"},
        "state": {"enum": ["open", "paid", "sent"]},
        "customer": object(json!({"name": text(100), "city": text(100)})),
        "items": {"type": "array", "maxItems": 100, "items": {"$ref": "#/$defs/item"}},
        "note": text(1000),
    }));
    order["$defs"] = json!({"item": object(json!({
        "sku": {"type": "string", "pattern": "^[a-z]{8}$"},
        "title": text(200),
        "quantity": {"type": "integer", "minimum": 1},
        "price": {"type": "number", "minimum": 0},
    }))});
    order
}
