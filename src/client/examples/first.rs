// Writes in one region of `tombolo demo`, and reads the write in another.

use tombolo_client::{Client, ClientConfig, Result};

#[allow(clippy::print_stdout, reason = "an example shows what it does")]
#[tokio::main]
async fn main() -> Result<()> {
    let us = connect("127.0.0.1:7101").await?;
    let eu = connect("127.0.0.1:7113").await?;

    // The session remembers the write, so the read waits until it has arrived in eu.
    let session = us.session();
    us.namespace("default").put("cart:ada", "3 lemons").session(&session).await?;
    let cart = eu.namespace("default").get("cart:ada").session(&session).await?;

    let value = cart.value().expect("a session reads its own writes");
    println!("eu has {}", String::from_utf8_lossy(value));
    Ok(())
}

async fn connect(endpoint: &str) -> Result<Client> {
    let endpoints = vec![endpoint.to_owned()];
    Client::connect(ClientConfig { endpoints, ..Default::default() }).await
}
