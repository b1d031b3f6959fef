use tombolo_core::{
    Content,
    typed::{Action, Mutation},
};

use super::*;
use crate::testing::{LoneNode, deadline, wait_until, write_of};

/// The quota that a write of the default namespace would exceed.
async fn exceeded(
    node: &LoneNode,
    retention: Retention,
    key: &str,
    content: Content,
    others: Growth,
) -> Option<Quota> {
    let namespace = Namespace::default_namespace();
    exceeded_by(node, &namespace, retention, &write_of(&namespace, key, content), others).await
}

async fn exceeded_by(
    node: &LoneNode,
    namespace: &Namespace,
    retention: Retention,
    write: &Write,
    others: Growth,
) -> Option<Quota> {
    let is_counted = async || node.shard().store().size(namespace.id, namespace.rule).is_some();
    wait_until("the keys are counted", is_counted).await;
    let obstacle =
        node.shards.quota_obstacle(node.shard(), namespace, retention, write, others, deadline());
    match obstacle.await.unwrap()? {
        QuotaObstacle::Exceeded(quota) => Some(quota),
        QuotaObstacle::Uncounted => panic!("the usage is known"),
    }
}

#[tokio::test]
async fn above_a_quota_of_keys_only_new_keys_are_refused() {
    let node = LoneNode::start(1).await;
    let retention = Retention { quota_keys: 2, ..Retention::default() };
    let judge = |key, content| exceeded(&node, retention, key, content, Growth::default());
    node.put("a", Content::value("1")).await;
    assert_eq!(judge("b", Content::value("1")).await, None);
    // Replication can exceed a quota.
    node.put("b", Content::value("1")).await;
    node.put("c", Content::value("1")).await;
    let full = Quota { kind: QuotaKind::Keys, limit: 2, used: 3 };
    assert_eq!(judge("d", Content::value("1")).await, Some(full));
    assert_eq!(judge("a", Content::value("a longer value")).await, None);
    assert_eq!(judge("a", Content::Tombstone).await, None);
    node.put("a", Content::Tombstone).await;
    node.put("b", Content::Tombstone).await;
    assert_eq!(judge("d", Content::value("1")).await, None);
    node.stop().await;
}

#[tokio::test]
async fn a_quota_of_bytes_counts_the_key_the_replaced_value_and_the_other_shards_of_a_commit() {
    let node = LoneNode::start(1).await;
    let retention = Retention { quota_bytes: 100, ..Retention::default() };
    let fits = async |key, length, bytes| {
        let others = Growth { bytes, keys: 0 };
        exceeded(&node, retention, key, Content::value(vec![0; length]), others).await.is_none()
    };
    assert!(fits("a", 99, 0).await && !fits("a", 100, 0).await);
    node.put("a", Content::value(vec![0; 99])).await;
    assert!(fits("a", 99, 0).await && !fits("b", 0, 0).await);
    assert!(fits("a", 49, 50).await && !fits("a", 50, 50).await);
    assert!(fits("b", 9, -10).await && !fits("b", 10, -10).await);
    node.stop().await;
}

#[tokio::test]
async fn a_quota_credits_what_a_write_removes_exactly_once() {
    let node = LoneNode::start(1).await;
    let maps = Namespace {
        id: NamespaceId::FIRST_ASSIGNED,
        name: "maps".into(),
        rule: Rule::Map,
        ..Namespace::default_namespace()
    };
    node.put_in_catalog(Namespace::catalog_key(&maps.name), maps.to_bytes()).await;
    let write = |fields: Vec<(&'static str, Action)>| {
        let mutation = |(field, action): (&'static str, Action)| Mutation {
            key: "k".into(),
            path: vec![field.into()],
            action,
            context: None,
            expire: None,
        };
        Write { mutations: fields.into_iter().map(mutation).collect(), ..Write::new(&maps) }
    };
    let retention = Retention { quota_bytes: 1000, ..Retention::default() };
    let fits = async |write: &Write| {
        exceeded_by(&node, &maps, retention, write, Growth::default()).await.is_none()
    };
    let assign = |bytes| Action::Assign("x".repeat(bytes).into());
    let maximum = |bytes| Action::Maximum("x".repeat(bytes).into());

    let first = write(vec![("a", assign(450)), ("max", maximum(450))]);
    assert!(fits(&first).await);
    node.shard().write(&first, deadline()).await.unwrap();
    for evasion in [("a", assign(0)), ("max", maximum(0))] {
        assert!(!fits(&write(vec![("a", assign(0)), evasion, ("b", assign(800))])).await);
    }
    assert!(fits(&write(vec![("a", Action::Clear), ("b", assign(450))])).await);
    node.stop().await;
}
