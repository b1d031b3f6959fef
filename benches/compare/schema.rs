//! What a schema costs: the servers' CPU time for a put of a JSON document of 1 KiB, against that of the
//! same put in a region without any policy.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tombolo_client::{Client, ClientConfig, proto as v1};

use crate::goals::path;
use crate::run::{Load, Run, Target};
use crate::servers::Servers;
use crate::session::Session;
use crate::statistics::Spread;

const CLIENTS: u32 = 64;
const DOCUMENT_BYTES: u32 = 1024;
const TARGETS: [Target; 2] = [Target::Tombolo, Target::Library];
const GOAL: f64 = 1.1;
/// A new region records its release level shortly after its start.
const LEVEL_ATTEMPTS: u32 = 120;
const LEVEL_INTERVAL: Duration = Duration::from_millis(250);

const WITH: &str = "with a schema";
const WITHOUT: &str = "without a schema";

/// Runs all measurements, and records the results in `session`.
///
/// # Errors
/// If servers do not start, the schema is not enforced, or no operation of a measurement succeeds.
pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<()> {
    let mut sides = Vec::new();
    for part in [WITH, WITHOUT] {
        sides.push((session.environment.start_tombolo(session.options.shards, 1).await?, part));
    }
    set_schema(&sides[0].0).await?;
    for target in TARGETS {
        let load = session.puts(target, CLIENTS);
        let load = Load { value_bytes: DOCUMENT_BYTES, has_documents: true, ..load };
        for (round, (servers, part)) in session.options.turns(&sides) {
            session.measure_alone(servers, part, round, load).await?;
        }
    }
    Servers::stop_all(sides.into_iter().map(|(servers, _)| servers)).await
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

async fn set_schema(servers: &Servers) -> anyhow::Result<()> {
    let endpoints = servers.endpoints.clone();
    let client = Client::connect(ClientConfig { endpoints, ..Default::default() }).await?;
    let policy = Some(v1::NamespacePolicy {
        regions: Some(v1::Holders { all: true, names: Vec::new() }),
        schema: Some(v1::Attachment { content: schema().to_string().into(), hash: String::new() }),
        ..Default::default()
    });
    let namespace =
        Some(v1::Namespace { name: "default".to_owned(), policy, ..Default::default() });
    let (admin, request) =
        (client.admin(), v1::UpdateNamespaceRequest { namespace, ..Default::default() });
    for _ in 0..LEVEL_ATTEMPTS {
        match admin.update_namespace(request.clone()).await {
            Err(error) if error.reason() == Some("UPGRADE_NEEDED") => {}
            Err(error) => return Err(error.into()),
            Ok(_) if admin.namespace_status("default").await?.finished => break,
            Ok(_) => {}
        }
        tokio::time::sleep(LEVEL_INTERVAL).await;
    }
    let refusal = client.namespace("default").put("empty", "{}").await.err();
    let is_enforced = refusal.is_some_and(|it| it.reason() == Some("SCHEMA_VIOLATION"));
    ensure!(is_enforced, "the servers do not enforce the schema");
    Ok(())
}

/// One line for each way to call the servers.
pub(crate) fn summary(runs: &[Run]) -> String {
    let mut lines = String::new();
    for target in TARGETS {
        let of = |part| runs.iter().filter(move |run| run.part == part && run.target == target);
        let ratios = of(WITH).zip(of(WITHOUT)).filter_map(|(a, b)| Some(a.cpu? / b.cpu?));
        let Some(Spread { min, median, max }) = Spread::of(ratios) else { continue };
        let verdict = if median <= GOAL { "met" } else { "missed" };
        lines += &format!(
            "CPU of a put of 1 KiB with a schema, {}: {median:.3} × ({min:.3} to {max:.3}); goal ≤ \
             {GOAL} ×: {verdict}\n",
            path(target)
        );
    }
    lines
}
