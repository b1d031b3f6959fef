//! Large schemas, and those of other drafts.

use serde_json::json;
use tombolo_testing::{Cluster, world::SHARDS};

use super::*;

/// Like [`STRICT`], in draft 7, with a reference, a pattern and a format. It is nearly as large as a
/// schema may be, and larger with its white space.
pub(super) fn large_schema() -> String {
    let fields = json!({
        "quantity": {"type": "integer", "minimum": 1},
        "link": {"pattern": r"^(?!.*\.\.)https://\S{1,500}$", "format": "uri"},
    });
    let schema = json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "$ref": "#/components/Order",
        "x-enforce-formats": false,
        "x-ignore-unknown": true,
        "components": {"Order": {"properties": fields, "dependencies": {"link": ["quantity"]}}},
        "description": "a".repeat(2_000_000),
    });
    format!("{schema}{}", " ".repeat(200_000))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_schema_of_draft_7_checks_patches() {
    let (cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    let policy = Some(with_schema(held_by_all(), LOOSE));
    let rule = pb::Rule::Json.into();
    let orders = pb::Namespace { name: "orders".into(), rule, policy, ..Default::default() };
    us.admin().create(orders, 1).await.unwrap();

    let request = update("orders", with_schema(held_by_all(), &large_schema()), &[]);
    let reply = eu.admin().update_namespace(request.clone()).await.unwrap();
    assert!(reply.changed && reply.plan.unwrap().warnings.is_empty());
    assert!(!eu.admin().update_namespace(request).await.unwrap().changed);

    let orders = eu.namespace("orders");
    orders.put("a", VALID).await.unwrap();
    orders.patch("a", r#"{"link": "https://example.org/a"}"#).await.unwrap();
    let patched = orders.patch("a", r#"{"link": "https://example.org/.."}"#).await;
    assert_eq!(violation(patched), ["/link", "pattern", "2"]);
    assert_eq!(violation(orders.patch("a", r#"{"quantity": null}"#).await), ["", "required", "2"]);
    cluster.stop().await;
}
