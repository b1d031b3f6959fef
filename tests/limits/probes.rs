//! Probes of a node whose clients have used up its connections.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tombolo_net::{Ping, ping};
use tombolo_proto::v1::{GetClusterRequest, cluster_service_client::ClusterServiceClient};
use tombolo_testing::{Cluster, TIMEOUT, http_get, wait_until};
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

/// A new connection to the client port, if the node serves requests on it.
async fn served(endpoint: &Endpoint) -> Option<Channel> {
    let channel = endpoint.connect().await.ok()?;
    let mut cluster = ClusterServiceClient::new(channel.clone());
    let response = cluster.get_cluster(GetClusterRequest::default()).await;
    // Clients try another node only if the connection fails.
    let is_broken = |status: &tonic::Status| std::error::Error::source(status).is_some();
    response.inspect_err(|status| assert!(is_broken(status), "{status:?}")).ok().map(|_| channel)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_are_answered_when_clients_have_used_up_the_connections() {
    let cluster =
        Cluster::start_configured(&[("us", 1)], 1, |config| config.limits.max_connections = 16)
            .await;
    let listen = &cluster.nodes[0].config.listen;
    let endpoint = Endpoint::from_shared(format!("http://{}", listen.client)).unwrap();
    let mut open = Vec::new();
    for _ in 0..4 {
        open.push(served(&endpoint).await.expect("one address gets a quarter"));
    }
    assert!(served(&endpoint).await.is_none(), "beyond the limit");

    // Connections beyond the limit that stay open give way to new ones.
    let mut idle = Vec::new();
    for _ in 0..100 {
        for port in [&listen.http, &listen.client] {
            idle.push(TcpStream::connect(port).await.unwrap());
        }
    }
    for path in ["/livez", "/readyz", "/metrics"] {
        let (status, response) = http_get(&listen.http, path).await;
        assert_eq!(status, 200, "{path}: {response}");
    }
    let mut health = HealthClient::new(endpoint.connect().await.unwrap());
    health.check(HealthCheckRequest::default()).await.expect("a response");
    // A call that has only one attempt must not be sent on such a connection.
    assert_eq!(ping(endpoint.connect().await.unwrap(), TIMEOUT).await, Ping::Full);
    assert_eq!(ping(open[0].clone(), TIMEOUT).await, Ping::Answered);

    // Such a connection serves one HTTP request.
    let mut probe = TcpStream::connect(&listen.http).await.unwrap();
    probe.write_all(b"GET /livez HTTP/1.1\r\nhost: test\r\n\r\n").await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, probe.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.contains("connection: close"), "{response}");

    open.pop();
    wait_until("another client is served", async || served(&endpoint).await.is_some()).await;
    drop((open, idle, health));
    cluster.stop().await;
}
