//! `tombolo demo --load`: a small shop that writes in every region, so that there is something to see.
//!
//! Each order is placed in one region, and changed in the next one a moment later. While the two are
//! connected, the change follows the order; during a partition, the two conflict. Nothing writes an
//! order after that, so its conflict waits for a person. All keys expire.
//!
//! Failed requests are not reported: faults are the purpose of a demo.

use std::convert::Infallible;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use rand::seq::IndexedRandom as _;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tombolo_client::{Client, proto::Rule};

use crate::demo::Demo;

// With a prefix, so that the names in the manual and in users' programs stay free.
const ORDERS: &str = "demo-orders";
const CARTS: &str = "demo-carts";
const VIEWS: &str = "demo-views";

const PRODUCTS: [&str; 6] = ["coffee", "tea", "cocoa", "honey", "biscuits", "marmalade"];
const STREETS: [&str; 4] = ["Harbour Road", "Dune Lane", "Causeway", "Island Way"];
const CUSTOMERS: u32 = 50;

/// Between two visits in a region.
const VISIT_INTERVAL: Duration = Duration::from_millis(400);
/// Between an order and its change, and between that and the next order.
const ORDER_PAUSE: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(24 * 3600);
const REQUEST_DEADLINE: Duration = Duration::from_secs(2);

/// A region and its client.
type Site<'a> = (&'a str, Client);

/// Writes until it is cancelled.
///
/// # Errors
/// If a region is unreachable at the start, or the namespaces cannot be created.
pub(crate) async fn run(demo: &Demo) -> anyhow::Result<Infallible> {
    let mut sites = Vec::new();
    for region in &demo.layout().shape.regions {
        sites.push((region.as_str(), demo.connect(region, Duration::from_secs(30)).await?));
    }
    for (name, rule) in [(ORDERS, Rule::Lww), (CARTS, Rule::Lww), (VIEWS, Rule::Counter)] {
        match sites[0].1.admin().create_namespace(name, rule).await {
            Err(error) if error.reason() != Some("NAMESPACE_EXISTS") => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
    }
    tokio::select! {
        never = order(&sites) => Ok(never),
        _ = join_all(sites.iter().map(visit)) => anyhow::bail!("the demo has no regions"),
    }
}

fn product() -> &'static str {
    PRODUCTS.choose(&mut rand::rng()).unwrap_or(&PRODUCTS[0])
}

/// Counts a view, and reads and replaces a cart. Each region has its own customers.
async fn visit((region, client): &Site<'_>) -> Infallible {
    let (carts, views) = (client.namespace(CARTS), client.namespace(VIEWS));
    let mut ticks = interval(VISIT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let key = format!("{region}/customer-{:02}", rand::random_range(0..CUSTOMERS));
        let cart = json!({ "items": [product(), product()] }).to_string();
        views.add(product(), 1).deadline(REQUEST_DEADLINE).await.ok();
        carts.get(&key).deadline(REQUEST_DEADLINE).await.ok();
        carts.put(&key, cart).ttl(TTL).deadline(REQUEST_DEADLINE).await.ok();
    }
}

async fn order(sites: &[Site<'_>]) -> Infallible {
    let mut turn = 0;
    loop {
        // Unique also after a restart of the demo.
        let number = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let key = format!("order-{:06}", number % 1_000_000);
        let street = STREETS[turn % STREETS.len()];
        let mut order = json!({
            "address": format!("{} {street}", rand::random_range(1..100)),
            "product": product(),
            "quantity": 1,
            "status": "placed",
        });
        for (_, client) in [&sites[turn % sites.len()], &sites[(turn + 1) % sites.len()]] {
            let put = client.namespace(ORDERS).put(&key, order.to_string());
            put.ttl(TTL).deadline(REQUEST_DEADLINE).await.ok();
            order["quantity"] = rand::random_range(2..6).into();
            order["status"] = "changed".into();
            sleep(ORDER_PAUSE).await;
        }
        turn += 1;
    }
}
