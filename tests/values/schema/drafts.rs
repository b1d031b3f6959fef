//! The schemas that need release level 3.

use serde_json::json;
use tombolo_testing::{Cluster, TestNode, at_level, world::SHARDS};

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
async fn a_new_kind_of_schema_waits_for_the_upgrade_of_all_regions_and_then_checks_patches() {
    let prepare =
        async |nodes: &mut [TestNode]| nodes.iter().for_each(|it| at_level(&it.config, 2));
    let cluster = Cluster::start_prepared(&US_AND_EU, SHARDS, prepare).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let create = async |text: &str| {
        let (rule, policy) = (pb::Rule::Json.into(), Some(with_schema(held_by_all(), text)));
        let orders = pb::Namespace { name: "orders".into(), rule, policy, ..Default::default() };
        us.admin().create(orders, 1).await
    };
    let refused = create(r#"{"x-enforce-formats": true}"#).await.unwrap_err();
    assert!(refused.to_string().contains("needs release level 3"), "{refused}");
    wait_until("the regions know their levels", async || create(LOOSE).await.is_ok()).await;

    let request = update("orders", with_schema(held_by_all(), &large_schema()), &[]);
    for region in [&eu, &us] {
        let refused = eu.admin().update_namespace(request.clone()).await.unwrap_err();
        assert_eq!(refused.reason(), Some("UPGRADE_NEEDED"), "{refused}");
        wait_until("it is upgraded", async || region.admin().finish_upgrade().await.is_ok()).await;
    }
    cluster.wait_for_newest_level().await;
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
