//! Reads the metrics of nodes.

use tombolo_demo::http;

use crate::TestNode;

/// Returns the status code and the body of a response of a node's HTTP port.
pub async fn http_get(address: &str, path: &str) -> (u16, String) {
    let response = http::get(address, &Default::default(), path).await.expect("a response");
    (response.status().as_u16(), response.into_body())
}

/// A node's metrics, as text.
pub async fn metrics(node: &TestNode) -> String {
    http_get(&node.config.listen.http, "/metrics").await.1
}

/// The sum of a node's series that begin with `name`: a whole name, perhaps with labels.
///
/// # Panics
/// If the server has no such metric. One that has no series yet is 0.
pub async fn metric(node: &TestNode, name: &str) -> f64 {
    metric_at(&node.config.listen.http, name).await
}

/// As [`metric`], for the node that serves HTTP at this address.
pub async fn metric_at(address: &str, name: &str) -> f64 {
    sum_of(&http_get(address, "/metrics").await.1, name)
}

/// As [`metric`], for a node with access control.
pub async fn metric_with_token(node: &TestNode, name: &str, secret: &str) -> f64 {
    let request =
        http::Request::get("/metrics").header("authorization", format!("Bearer {secret}"));
    let request = request.body(String::new()).expect("a request");
    let response = http::send(&node.config.listen.http, &Default::default(), request).await;
    sum_of(response.expect("a response").body(), name)
}

/// As [`metric`], in the text of a scrape.
pub fn sum_of(metrics: &str, name: &str) -> f64 {
    assert!(metrics.contains("# TYPE tombolo_"), "these are no metrics: {metrics}");
    let (family, labels) = name.split_once('{').unwrap_or((name, ""));
    let series = metrics
        .lines()
        .filter(|line| line.starts_with(name) && line[family.len()..].starts_with([' ', '{']));
    let value = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
    series.map(|line| value(line).expect("a number")).reduce(|a, b| a + b).unwrap_or_else(|| {
        assert!(is_documented(family, labels), "the server has no metric `{name}`");
        0.0
    })
}

/// Whether a metric exists, and begins with these labels. A node does not mention metrics without
/// series, but the reference has all of them.
fn is_documented(name: &str, labels: &str) -> bool {
    let histogram = ["_count", "_sum", "_bucket"].iter().find_map(|it| name.strip_suffix(it));
    let labels = labels.split(',').filter_map(|pair| pair.split_once('='));
    let labels = labels.map(|(label, _)| format!("`{label}`")).collect::<Vec<_>>().join(", ");
    include_str!("../../docs/reference/metrics.md").lines().any(|row| {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let [_, found, kind, found_labels, ..] = cells[..] else { return false };
        let expected = if kind == "histogram" { histogram } else { Some(name) };
        expected == Some(found.trim_matches('`')) && found_labels.starts_with(&labels)
    })
}
