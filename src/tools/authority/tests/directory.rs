//! Certificates in a directory: what changes, what stays, and who can read it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tombolo_authority::{Certificate, Directory, Error, Rotation, Subject};
use tombolo_net::Principal;

const DOMAIN: &str = "shop.tombolo.internal";

fn node(region: &str, id: u64, hosts: &[&str]) -> Subject {
    let hosts = hosts.iter().map(|host| host.parse().expect("a host")).collect();
    Subject { owner: Principal::Node { region: region.to_owned(), id }, hosts }
}

fn user(name: &str) -> Subject {
    Subject { owner: Principal::User(name.to_owned()), hosts: Vec::new() }
}

/// A directory with a node of eu and a user.
fn create(path: &Path) -> Directory {
    let directory = Directory::create(path, DOMAIN).expect("a directory");
    directory.issue(&[node("eu", 1, &["db1.example.com"]), user("app")]).expect("certificates");
    directory
}

/// The content of all files, by path.
fn files(directory: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.append(&mut self::files(&path));
        } else {
            let content = fs::read_to_string(&path).expect("text");
            files.insert(path.display().to_string(), content);
        }
    }
    files
}

fn parse(path: &Path) -> Vec<Certificate> {
    Certificate::parse_all(&fs::read_to_string(path).expect("text")).expect("certificates")
}

#[test]
fn only_their_owner_can_read_private_keys() {
    let temporary = tempfile::tempdir().unwrap();
    create(temporary.path());
    let mode = |file: &str| {
        fs::metadata(temporary.path().join(file)).unwrap().permissions().mode() & 0o777
    };
    assert_eq!(mode("authority"), 0o700);
    for (file, content) in files(temporary.path()) {
        let has_key = content.contains("PRIVATE KEY");
        assert_eq!(mode(&file), if has_key { 0o600 } else { 0o644 }, "{file}");
        assert_eq!(has_key, !file.ends_with(".crt"), "{file}");
    }
}

#[test]
fn new_certificates_change_no_existing_file() {
    let temporary = tempfile::tempdir().unwrap();
    create(temporary.path());
    let before = files(temporary.path());
    let directory = Directory::open(temporary.path()).unwrap();
    assert_eq!(directory.domain(), DOMAIN);
    directory.issue(&[node("eu", 2, &[]), node("us", 1, &[]), user("admin")]).unwrap();
    let after = files(temporary.path());
    for (file, content) in &before {
        assert_eq!(after.get(file), Some(content), "{file}");
    }
    assert_eq!(after.len(), before.len() + 7);
    let exists = directory.issue(&[node("eu", 1, &[])]).unwrap_err().to_string();
    assert!(exists.contains("node-1.eu.key: it exists already"), "{exists}");
    assert_eq!(files(temporary.path()), after);
}

/// The CA of a region is restricted to the hosts that were known when it was created.
#[test]
fn a_new_host_replaces_the_ca_of_its_region_only() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(temporary.path());
    let before = files(temporary.path());
    directory.issue(&[node("eu", 2, &["db2.example.com"])]).unwrap();
    let after = files(temporary.path());
    let changed: Vec<_> = before.iter().filter(|(file, text)| after[*file] != **text).collect();
    assert_eq!(changed.len(), 1);
    assert!(changed[0].0.ends_with("authority/region-eu.pem"));
    // The earlier host remains permitted.
    directory.renew(&[node("eu", 1, &[]).owner]).unwrap();
    assert_eq!(fs::read_to_string(temporary.path().join("authority/region-eu.pem")).unwrap(), {
        after[&temporary.path().join("authority/region-eu.pem").display().to_string()].clone()
    });
}

#[test]
fn a_renewed_certificate_has_the_same_names_and_a_new_key() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(temporary.path());
    let before = files(temporary.path());
    let old = parse(&temporary.path().join("node-1.eu.crt")).remove(0);
    directory.renew(&[node("eu", 1, &[]).owner]).unwrap();
    let new = parse(&temporary.path().join("node-1.eu.crt")).remove(0);
    assert_eq!(new.names, old.names);
    assert_eq!(new.names.len(), 3);
    assert_ne!(new.fingerprint, old.fingerprint);
    let after = files(temporary.path());
    let changed: Vec<_> = before.iter().filter(|(file, text)| after[*file] != **text).collect();
    assert_eq!(changed.len(), 2, "{changed:?}");
}

#[test]
fn without_the_key_of_the_root_existing_cas_continue_to_work() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(temporary.path());
    fs::remove_file(temporary.path().join("authority/root.pem")).unwrap();
    directory.issue(&[node("eu", 2, &[]), user("admin")]).unwrap();
    directory.renew(&[node("eu", 1, &[]).owner]).unwrap();
    for (needs_root, expected) in [
        (node("us", 1, &[]), "there is no region-us.pem"),
        (node("eu", 3, &["10.0.0.9"]), "put it back"),
    ] {
        match directory.issue(&[needs_root]) {
            Err(Error::File { path, reason }) => {
                assert!(path.ends_with("authority/root.pem"));
                assert!(reason.contains(expected), "{reason}");
            }
            other => panic!("unexpected: {other:?}"),
        }
    }
}

#[test]
fn nothing_is_written_unless_all_certificates_can_be_issued() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(temporary.path());
    fs::write(temporary.path().join("node-2.us.key"), "").unwrap();
    let before = files(temporary.path());
    directory.issue(&[node("ap", 1, &[]), node("us", 2, &[])]).unwrap_err();
    assert_eq!(files(temporary.path()), before);

    fs::remove_file(temporary.path().join("authority/root.pem")).unwrap();
    let before = files(temporary.path());
    directory.issue(&[node("eu", 2, &[]), node("us", 1, &[])]).unwrap_err();
    assert_eq!(files(temporary.path()), before);
}

#[test]
fn a_rotation_replaces_the_root_in_three_steps() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(temporary.path());
    let roots = || parse(&temporary.path().join("ca.crt"));
    // The root that verifies the certificate of a node.
    let issuer = || {
        let chain = parse(&temporary.path().join("node-1.eu.crt"));
        assert!(chain[0].is_signed_by(&chain[1]));
        roots().into_iter().find(|root| chain[1].is_signed_by(root)).expect("a root")
    };
    let old = issuer();
    assert_eq!(directory.rotation().unwrap(), Rotation::None);

    directory.add_root().unwrap();
    assert_eq!(directory.rotation().unwrap(), Rotation::Added);
    assert_eq!(roots().len(), 2);
    directory.issue(&[node("eu", 2, &[])]).unwrap();
    assert_eq!(issuer(), old);

    directory.switch_root().unwrap();
    assert_eq!(directory.rotation().unwrap(), Rotation::Switched);
    assert_eq!(directory.owners_below_old_root().unwrap(), []);
    assert_ne!(issuer(), old);

    directory.remove_old_root().unwrap();
    assert_eq!(directory.rotation().unwrap(), Rotation::None);
    assert_eq!(roots(), [issuer()]);
    assert_ne!(issuer(), old);
    assert!(!temporary.path().join("authority/next-root.pem").exists());
}

#[test]
fn an_interrupted_rotation_continues() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(temporary.path());
    let bundle = temporary.path().join("ca.crt");
    let before = fs::read_to_string(&bundle).unwrap();
    directory.add_root().unwrap();
    let after = fs::read_to_string(&bundle).unwrap();
    fs::write(&bundle, before).unwrap();
    assert_eq!(directory.rotation().unwrap(), Rotation::None);
    directory.add_root().unwrap();
    assert_eq!(fs::read_to_string(&bundle).unwrap(), after);

    let old = fs::read_to_string(temporary.path().join("app.user.crt")).unwrap();
    directory.switch_root().unwrap();
    fs::write(temporary.path().join("app.user.crt"), old).unwrap();
    assert_eq!(directory.owners_below_old_root().unwrap(), [user("app").owner]);
    directory.switch_root().unwrap();
    assert_eq!(directory.owners_below_old_root().unwrap(), []);
}

#[test]
fn other_roots_in_the_bundle_remain() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(&temporary.path().join("shop"));
    Directory::create(&temporary.path().join("other"), "other.internal").unwrap();
    let bundle = temporary.path().join("shop/ca.crt");
    let other = fs::read_to_string(temporary.path().join("other/ca.crt")).unwrap();
    let own = fs::read_to_string(&bundle).unwrap();
    fs::write(&bundle, format!("{own}\n# The company's CA\n{other}")).unwrap();
    directory.add_root().unwrap();
    directory.switch_root().unwrap();
    directory.remove_old_root().unwrap();
    let roots = parse(&bundle);
    assert_eq!(roots.len(), 2);
    assert_eq!(roots[0], parse(&temporary.path().join("other/ca.crt"))[0]);
}

#[test]
fn damaged_files_are_reported_with_their_path() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = create(temporary.path());
    let check = |file: &str, content: &str, reason: &str| {
        let path = temporary.path().join(file);
        let before = fs::read_to_string(&path).unwrap();
        fs::write(&path, content).unwrap();
        let error = directory.renew(&[node("eu", 1, &[]).owner]).unwrap_err().to_string();
        assert!(error.contains(file) && error.contains(reason), "{error}");
        fs::write(&path, before).unwrap();
    };
    check("node-1.eu.crt", "", "it has no certificate");
    check("node-1.eu.crt", "-----BEGIN CERTIFICATE-----\nMIIB", "invalid certificate");
    check("authority/region-eu.pem", "", "it has no private key");
    check("authority/root.pem", "nonsense", "it has no private key");
}
