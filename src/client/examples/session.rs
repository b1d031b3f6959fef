//! Carries a session across regions: write in one region, then read the write in two others.
//!
//! Replication is asynchronous, so a read in another region may be stale. A session token records
//! what its holder has seen; a read that carries it waits until the region has caught up. Start
//! three regions with `tombolo demo`, then:
//!
//! ```text
//! cargo run -p tombolo-client --example session -- \
//!     --us 127.0.0.1:7101 --eu 127.0.0.1:7113 --ap 127.0.0.1:7125
//! ```

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use clap::Parser;
use std::time::Instant;
use tombolo_client::{Client, ClientConfig, Consistency, Session};

/// One node of each region; the client finds the others.
#[derive(Parser)]
struct Args {
    #[arg(long)]
    us: String,
    #[arg(long)]
    eu: String,
    #[arg(long)]
    ap: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Args::parse();

    // A client talks to one region, and sends each call to the leader of the key's shard.
    let us = connect(args.us).await?;
    let eu = connect(args.eu).await?;
    let ap = connect(args.ap).await?;

    // 1. Ana writes in the US. Her session records the token of the reply.
    let ana = us.session();
    let written = us.namespace("default").put("cart:ana", "3 lemons").session(&ana).await?;
    println!("us: put cart:ana, dot {}, token of {} bytes", written.dot, ana.token().len());

    // 2. A moment later her phone connects to the EU. Without the session, the read returns
    //    whatever has arrived so far, which may be nothing:
    let stale = eu.namespace("default").get("cart:ana").consistency(Consistency::Local).await?;
    println!("eu: without the session: {}", show(stale.value()));

    //    With the session, it waits until her write has arrived:
    let start = Instant::now();
    let got = eu.namespace("default").get("cart:ana").session(&ana).await?;
    println!("eu: in her session: {} after {:?}", show(got.value()), start.elapsed());
    assert!(got.value().is_some(), "a session reads its own writes in every region");

    // 3. The token is plain bytes: pass it in a cookie, a message or a job, and another process
    //    continues the session, in any region. Here, a worker in AP reads and replies.
    let token = ana.token();
    let worker = Session::from_token(token);
    let keys = ap.namespace("default").with_session(&worker);
    let got = keys.get("cart:ana").await?;
    println!("ap: from the token: {}", show(got.value()));

    // 4. The put replaces exactly what the worker has read. A concurrent change, made in any
    //    region, would be kept as a conflict, not overwritten.
    let written = keys.put("cart:ana", "3 lemons, packed").context(&got.context).await?;
    println!("ap: put with the context it read, conflict: {}", written.conflict);

    // 5. Ana merges the worker's token, and reads its write in the US.
    ana.merge(&worker.token())?;
    let got = us.namespace("default").get("cart:ana").session(&ana).await?;
    println!("us: {}", show(got.value()));
    Ok(())
}

async fn connect(endpoint: String) -> tombolo_client::Result<Client> {
    Client::connect(ClientConfig { endpoints: vec![endpoint], ..Default::default() }).await
}

fn show(value: Option<&bytes::Bytes>) -> String {
    value.map_or("nothing yet".into(), |value| String::from_utf8_lossy(value).into_owned())
}
