//! The certificates of running servers.

use std::io::Write;
use std::net::TcpListener;

use tombolo_authority::{Certificate, Root};
use tombolo_net::{Callers, Listener, Principal, Security, TlsConfig};
use tombolo_settings::defaults;

#[tokio::test]
async fn a_server_shows_its_certificate_to_everyone() {
    let root = Root::new("test.tombolo.internal").unwrap();
    let identity = root.region("eu", &[]).unwrap().node(2, &[]).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str, content: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, content).unwrap();
        Some(path)
    };
    let config = TlsConfig {
        ca: file("ca", &root.certificate().pem),
        cert: file("cert", &identity.cert),
        key: file("key", &identity.key),
        ..defaults()
    };
    let security = Security::of_node(&config, "test", "eu", 2).unwrap();
    // Also on a port where callers need certificates.
    for callers in [Callers::Anyone, Callers::Nodes] {
        let tcp = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap().to_string();
        let mut listener = Listener::new(tcp, &security, callers);
        let server = tokio::spawn(async move { listener.accept().await });
        let shown = tokio::task::spawn_blocking(move || Certificate::of_server(&address));
        let shown = shown.await.unwrap().unwrap();
        assert_eq!(shown, Certificate::parse_all(&identity.cert).unwrap());
        assert_eq!(shown[0].owner, Some(Principal::Node { region: "eu".to_owned(), id: 2 }));
        server.abort();
    }
}

#[test]
fn a_server_without_tls_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        stream
    });
    let error = Certificate::of_server(&address).unwrap_err();
    assert!(error.starts_with("the TLS handshake failed: "), "{error}");
    drop(server.join().unwrap());
    // Refuses connections, and keeps other processes from taking its port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let error = Certificate::of_server(&closed.local_addr().unwrap().to_string()).unwrap_err();
    assert!(error.starts_with("cannot connect: "), "{error}");
}
