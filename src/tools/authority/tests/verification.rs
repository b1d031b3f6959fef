//! What rustls accepts: which names a stolen CA key can claim, and which certificates are expired.
//!
//! The verifiers are those of rustls, with the root as the only trusted certificate.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{Error, RootCertStore};
use tombolo_authority::{Authority, Certificate, Forgery, Host, Identity, Root};
use tombolo_net::Principal;

const DOMAIN: &str = "shop.tombolo.internal";
const HOUR: Duration = Duration::from_secs(3600);

fn root() -> Root {
    Root::new(DOMAIN).expect("a root")
}

fn hosts(hosts: &[&str]) -> Vec<Host> {
    hosts.iter().map(|host| host.parse().expect("a host")).collect()
}

fn trust(roots: &[&Root]) -> Arc<RootCertStore> {
    let mut store = RootCertStore::empty();
    for root in roots {
        let certificate =
            CertificateDer::from_pem_slice(root.certificate().pem.as_bytes()).expect("PEM");
        store.add(certificate).expect("a root");
    }
    Arc::new(store)
}

fn chain(identity: &Identity) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(identity.cert.as_bytes()).map(|it| it.expect("PEM")).collect()
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// What a client says that expects a server with this name.
fn server(root: &Root, identity: &Identity, name: &str) -> Result<(), Error> {
    let verifier = WebPkiServerVerifier::builder_with_provider(trust(&[root]), provider());
    let verifier = verifier.build().expect("a verifier");
    let (chain, name) = (chain(identity), ServerName::try_from(name).expect("a name"));
    verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).map(drop)
}

/// What a server says about a client.
fn client(roots: &[&Root], identity: &Identity) -> Result<(), Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(trust(roots), provider());
    let verifier = verifier.build().expect("a verifier");
    let chain = chain(identity);
    verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map(drop)
}

fn owner(identity: &Identity) -> Option<Principal> {
    Certificate::parse_all(&identity.cert).expect("certificates")[0].owner.clone()
}

#[test]
fn a_node_is_a_server_and_a_client() {
    let root = root();
    let hosts = hosts(&["10.0.0.5", "db1.example.com", "localhost", "fd00::5"]);
    let node = root.issue(&Principal::Node { region: "eu".to_owned(), id: 2 }, &hosts).unwrap();
    for name in ["node-2.eu.shop.tombolo.internal", "eu.shop.tombolo.internal", "10.0.0.5"] {
        assert_eq!(server(&root, &node, name), Ok(()), "{name}");
    }
    for name in ["db1.example.com", "localhost", "fd00::5"] {
        assert_eq!(server(&root, &node, name), Ok(()), "{name}");
    }
    for name in ["node-3.eu.shop.tombolo.internal", "us.shop.tombolo.internal", "127.0.0.1"] {
        assert!(server(&root, &node, name).is_err(), "{name}");
    }
    assert_eq!(client(&[&root], &node), Ok(()));
    assert_eq!(owner(&node), Some(Principal::Node { region: "eu".to_owned(), id: 2 }));
    let key = rcgen::KeyPair::from_pem(&node.key).unwrap();
    assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
}

#[test]
fn a_user_is_only_a_client() {
    let root = root();
    let user = root.users().unwrap().user("app").unwrap();
    assert_eq!(client(&[&root], &user), Ok(()));
    assert!(server(&root, &user, "app.user.shop.tombolo.internal").is_err());
    assert_eq!(owner(&user), Some(Principal::User("app".to_owned())));
}

/// Both verifiers reject the names because of the CA's constraints.
fn assert_constrained(root: &Root, authority: &Authority, forgery: &Forgery) {
    let forged = authority.forge(forgery).expect("a certificate");
    let address = forgery.addresses.first().map(ToString::to_string);
    let name = forgery.names.first().cloned().or(address).expect("a name");
    for refused in [client(&[root], &forged), server(root, &forged, &name)] {
        let error = format!("{:?}", refused.expect_err("a violation"));
        assert!(error.contains("NameConstraintViolation"), "{forgery:?}: {error}");
    }
}

#[test]
fn a_region_cannot_speak_for_others() {
    let root = root();
    let permitted = hosts(&["db1.example.com"]);
    for authority in [root.region("eu", &[]).unwrap(), root.region("eu", &permitted).unwrap()] {
        for name in [
            "node-1.us.shop.tombolo.internal",
            "us.shop.tombolo.internal",
            "app.user.shop.tombolo.internal",
            "shop.tombolo.internal",
            "node-1.eu.other.internal",
            "xeu.shop.tombolo.internal",
            "example.com",
        ] {
            let names = vec![name.to_owned()];
            assert_constrained(&root, &authority, &Forgery { names, ..Forgery::default() });
        }
        for address in ["10.0.0.6", "fd00::5"] {
            let addresses = vec![address.parse().unwrap()];
            assert_constrained(&root, &authority, &Forgery { addresses, ..Forgery::default() });
        }
    }
    // One valid name does not make the others valid.
    let names = vec![
        "node-1.eu.shop.tombolo.internal".to_owned(),
        "node-1.us.shop.tombolo.internal".to_owned(),
    ];
    let eu = root.region("eu", &[]).unwrap();
    assert_constrained(&root, &eu, &Forgery { names, ..Forgery::default() });
    // A wildcard could cover names of other regions.
    let names = vec!["*.shop.tombolo.internal".to_owned()];
    let forged = eu.forge(&Forgery { names, ..Forgery::default() }).unwrap();
    assert!(server(&root, &forged, "us.shop.tombolo.internal").is_err());
    assert!(client(&[&root], &forged).is_err());
}

#[test]
fn the_ca_of_users_cannot_issue_nodes() {
    let root = root();
    let users = root.users().unwrap();
    for name in ["node-1.eu.shop.tombolo.internal", "eu.shop.tombolo.internal"] {
        let names = vec![name.to_owned()];
        let forged = users.forge(&Forgery { names, ..Forgery::default() }).unwrap();
        assert!(client(&[&root], &forged).is_err(), "{name}");
        assert!(server(&root, &forged, name).is_err(), "{name}");
    }
}

/// Constraints do not apply to these. A server must therefore take the owner from DNS names only.
#[test]
fn common_names_and_uris_identify_nobody() {
    let root = root();
    let forged = root.region("eu", &[]).unwrap().forge(&Forgery {
        common_name: "node-1.us.shop.tombolo.internal".to_owned(),
        uris: vec!["https://node-1.us.shop.tombolo.internal".to_owned()],
        ..Forgery::default()
    });
    let forged = forged.unwrap();
    assert_eq!(client(&[&root], &forged), Ok(()));
    assert_eq!(owner(&forged), None);
    assert!(server(&root, &forged, "node-1.us.shop.tombolo.internal").is_err());
}

#[test]
fn expired_and_future_certificates_are_rejected() {
    let (root, now) = (root(), SystemTime::now());
    for (validity, reason) in
        [(now - 2 * HOUR..now - HOUR, "Expired"), (now + HOUR..now + 2 * HOUR, "NotValidYet")]
    {
        let node = root.region("eu", &[]).unwrap().with_validity(validity).node(1, &[]).unwrap();
        for refused in [client(&[&root], &node), server(&root, &node, "eu.shop.tombolo.internal")] {
            let error = format!("{:?}", refused.unwrap_err());
            assert!(error.contains(reason), "{error}");
        }
    }
    // A CA that has expired takes its certificates with it.
    let root = root.with_validity(now - 2 * HOUR..now - HOUR);
    let node = root.region("eu", &[]).unwrap().with_validity(now - HOUR..now + HOUR).node(1, &[]);
    assert!(client(&[&root], &node.unwrap()).is_err());
}

#[test]
fn another_root_is_rejected_until_the_bundle_contains_it() {
    let (old, new) = (root(), root());
    let node = new.region("eu", &[]).unwrap().node(1, &[]).unwrap();
    assert!(client(&[&old], &node).is_err());
    assert_eq!(client(&[&old, &new], &node), Ok(()));
}

#[test]
fn authorities_issue_only_their_own_certificates() {
    let root = root();
    let (eu, users) = (root.region("eu", &[]).unwrap(), root.users().unwrap());
    let node = Principal::Node { region: "us".to_owned(), id: 1 };
    for refused in [
        eu.issue(&node, &[]),
        eu.user("app"),
        users.node(1, &[]),
        eu.node(0, &[]),
        eu.node(1, &hosts(&["10.0.0.5"])),
    ] {
        assert!(refused.is_err(), "{refused:?}");
    }
    for region in ["user", "", "e.u", "-eu"] {
        assert!(root.region(region, &[]).is_err(), "{region}");
    }
    for host in ["us.shop.tombolo.internal", "tombolo.internal"] {
        assert!(root.region("eu", &hosts(&[host])).is_err(), "{host}");
        assert!(root.issue(&node, &hosts(&[host])).is_err(), "{host}");
    }
    assert!(root.region("eu", &hosts(&["10.0.0.5"])).is_err());
}

#[test]
fn an_authority_is_the_same_after_reading_it() {
    let root = Root::from_pem(&root().to_pem()).unwrap();
    let permitted = hosts(&["db1.example.com"]);
    let eu = Authority::from_pem(&root.region("eu", &permitted).unwrap().to_pem()).unwrap();
    assert_eq!(eu.hosts().cloned().collect::<Vec<_>>(), permitted);
    assert!(eu.certificate().is_signed_by(root.certificate()));
    let node = eu.node(1, &permitted).unwrap();
    assert_eq!(server(&root, &node, "eu.shop.tombolo.internal"), Ok(()));

    let other = root.region("eu", &[]).unwrap().to_pem();
    let key = other.split_inclusive("-----END CERTIFICATE-----\n").nth(1).unwrap();
    let mixed = eu.certificate().pem.clone() + key;
    assert!(Authority::from_pem(&mixed).unwrap_err().contains("do not match"));
    assert!(Root::from_pem(&root.certificate().pem).unwrap_err().contains("no private key"));
    assert!(Authority::from_pem(&node.cert).is_err());
}

#[test]
fn certificates_of_a_cluster_do_not_expire_on_one_day() {
    let eu = root().region("eu", &[]).unwrap();
    let days = (1..=20).map(|id| {
        let node = eu.node(id, &[]).unwrap();
        let validity = Certificate::parse_all(&node.cert).unwrap()[0].validity.clone();
        assert!(validity.start < SystemTime::now() - HOUR / 2);
        let days = validity.end.duration_since(SystemTime::now()).unwrap().as_secs() / 86_400;
        assert!((334..=365).contains(&days), "{days}");
        days
    });
    let days: std::collections::BTreeSet<u64> = days.collect();
    assert!(days.len() > 1, "{days:?}");
}
