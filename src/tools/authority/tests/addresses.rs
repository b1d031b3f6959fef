//! Certificates with IP addresses: what the TLS libraries of other languages need.
//!
//! BoringSSL, which gRPC uses in Python, refuses an address below a CA with any constraint on
//! addresses. Java 17 refuses it if the CA excludes the other IP version. Go accepts both.

use std::fs;
use std::path::Path;

use tombolo_authority::{Certificate, Directory, Host, Subject};
use tombolo_net::Principal;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use crate::released;

fn node(id: u64) -> Principal {
    Principal::Node { region: "us".to_owned(), id }
}

fn subject(id: u64, hosts: &[&str]) -> Subject {
    Subject { owner: node(id), hosts: hosts.iter().map(|it| it.parse().expect("a host")).collect() }
}

fn read(directory: &Path, file: &str) -> String {
    fs::read_to_string(directory.join(file)).expect("text")
}

fn chain(directory: &Path, file: &str) -> Vec<Certificate> {
    Certificate::parse_all(&read(directory, file)).expect("certificates")
}

/// The permitted and the excluded addresses, with their masks, of all certificates in a file.
fn address_constraints(directory: &Path, file: &str) -> [Vec<Vec<u8>>; 2] {
    let mut found = [Vec::new(), Vec::new()];
    let text = read(directory, file);
    let blocks = Pem::iter_from_buffer(text.as_bytes()).map(|block| block.expect("PEM"));
    for block in blocks.filter(|block| block.label == "CERTIFICATE") {
        let certificate = block.parse_x509().expect("a certificate");
        let Some(constraints) = certificate.name_constraints().expect("valid") else { continue };
        let kinds = [&constraints.value.permitted_subtrees, &constraints.value.excluded_subtrees];
        for (found, subtrees) in found.iter_mut().zip(kinds) {
            for subtree in subtrees.iter().flatten() {
                if let GeneralName::IPAddress(bytes) = subtree.base {
                    found.push(bytes.to_vec());
                }
            }
        }
    }
    found
}

/// The node has these hosts, and no CA between it and a root of `ca.crt` restricts addresses.
fn assert_accepted_everywhere(directory: &Path, subject: &Subject) {
    let name = Directory::open(directory).expect("a directory").name(&subject.owner);
    let file = format!("{name}.crt");
    let own = chain(directory, &file).remove(0);
    assert_eq!(own.owner.as_ref(), Some(&subject.owner));
    assert_eq!(own.names[2..], subject.hosts);
    assert!(chain(directory, "ca.crt").iter().any(|root| own.is_signed_by(root)), "{file}");
    for file in [file.as_str(), "ca.crt"] {
        assert!(address_constraints(directory, file).iter().all(Vec::is_empty), "{file}");
    }
}

fn assert_region_excludes_all_addresses(directory: &Path) {
    let constraints = address_constraints(directory, "authority/region-us.pem");
    assert_eq!(constraints, [vec![], vec![vec![0; 8], vec![0; 32]]]);
}

#[test]
fn addresses_are_below_no_constraints_and_no_region_can_claim_them() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    let directory = Directory::create(path, "shop.tombolo.internal").unwrap();
    let subjects = [
        subject(1, &["10.0.0.5"]),
        subject(2, &["fd00::5"]),
        subject(3, &["10.0.0.6", "fd00::6", "db3.example.com"]),
    ];
    let check = || {
        subjects.iter().for_each(|subject| assert_accepted_everywhere(path, subject));
        assert_region_excludes_all_addresses(path);
    };
    directory.issue(&subjects).unwrap();
    check();
    directory.renew(&[node(1), node(2), node(3)]).unwrap();
    check();
    directory.add_root().unwrap();
    directory.switch_root().unwrap();
    assert_eq!(directory.owners_below_old_root().unwrap(), []);
    directory.remove_old_root().unwrap();
    check();
}

#[test]
fn renewing_repairs_a_released_certificate_and_changes_no_other_file() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    released::copy_to(path);
    let directory = Directory::open(path).unwrap();
    assert_eq!(directory.owners_with_restricted_address().unwrap(), [node(1)]);
    let others = || ["ca.crt", "node-2.us.crt", "authority/region-us.pem"].map(|it| read(path, it));
    let before = others();

    directory.renew(&[node(1)]).unwrap();

    assert_accepted_everywhere(path, &subject(1, &["10.0.0.5", "db1.example.com"]));
    assert_eq!(directory.owners_with_restricted_address().unwrap(), []);
    assert_eq!(others(), before);
    // A new host name replaces the CA.
    directory.issue(&[subject(3, &["db3.example.com"])]).unwrap();
    assert_region_excludes_all_addresses(path);
}

#[test]
fn without_the_root_a_released_ca_renews_its_certificates_but_undoes_no_repair() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    released::copy_to(path);
    let directory = Directory::open(path).unwrap();
    let (root, away) = (path.join("authority/root.pem"), path.join("away"));
    fs::rename(&root, &away).unwrap();
    directory.renew(&[node(1), node(2)]).unwrap();
    let renewed = chain(path, "node-1.us.crt");
    assert!(renewed[0].names.contains(&Host::Address([10, 0, 0, 5].into())));
    assert!(renewed[0].is_signed_by(&renewed[1]));

    fs::rename(&away, &root).unwrap();
    directory.renew(&[node(1)]).unwrap();
    fs::rename(&root, &away).unwrap();
    let refused = directory.renew(&[node(1)]).unwrap_err().to_string();
    assert!(
        refused.contains("root.pem: this file is necessary because node-1.us has an IP"),
        "{refused}"
    );
    assert_accepted_everywhere(path, &subject(1, &["10.0.0.5", "db1.example.com"]));
}
