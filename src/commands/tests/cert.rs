//! The commands `cert create`, `renew` and `show`.

use crate::harness::{CommandOutput, line};
use insta::assert_snapshot;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};
use tombolo_authority::{Directory, Root};
use tombolo_commands::Exit;
use tombolo_testing::{copy_dir, free_address};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Runs a command on certificates in `directory`, which the output calls `certs`.
async fn cert(command: &str, directory: &Path) -> CommandOutput {
    let command = format!("cert {command} --out");
    mask(line(&command).word(directory).on_tty().run().await, directory)
}

/// Replaces what differs in every run.
fn mask(mut output: CommandOutput, directory: &Path) -> CommandOutput {
    let directory = directory.display().to_string();
    output.err = output.err.replace(&directory, "certs");
    if let Ok(text) = String::from_utf8(output.out.clone()) {
        output.out = text.replace(&directory, "certs").into_bytes();
    }
    output
}

async fn create(directory: &Path) {
    let created = cert("create --cluster shop --region us:2 --user admin", directory).await;
    assert_eq!(created.exit, Exit::Ok, "{}", created.err);
}

#[tokio::test]
async fn create_says_which_files_go_where() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path().join("new/certs");
    let command = "create --cluster shop --region us:2 --region eu:1 --user admin \
                   --host node-1.us=10.0.0.5,db1.example.com";
    assert_snapshot!(cert(command, &directory).await.text(), @r#"
    COPY TO                FILES IN certs
    every node and client  ca.crt
    node 1 of region `eu`  node-1.eu.crt  node-1.eu.key
    node 1 of region `us`  node-1.us.crt  node-1.us.key
    node 2 of region `us`  node-2.us.crt  node-2.us.key
    user `admin`           admin.user.crt  admin.user.key

    Configuration of a node, if you install its files under these names:

    [tls]
    ca = "/etc/tombolo/ca.crt"
    cert = "/etc/tombolo/node.crt"
    key = "/etc/tombolo/node.key"

    Contexts of user `admin`, for ~/.config/tombolo/contexts.toml:

    current = "us" # what commands use; above all contexts

    [contexts.eu]
    endpoints = ["HOST:7101"] # nodes of the region
    ca = "certs/ca.crt"
    cert = "certs/admin.user.crt"
    key = "certs/admin.user.key"
    server_name = "eu.shop.tombolo.internal"

    [contexts.us]
    endpoints = ["HOST:7101"] # nodes of the region
    ca = "certs/ca.crt"
    cert = "certs/admin.user.crt"
    key = "certs/admin.user.key"
    server_name = "us.shop.tombolo.internal"

    certs/authority has the private keys of the CAs, which can issue certificates for every node and
    user. Store it in a safe place, not on a node.
    "#);
    // An existing directory needs no cluster, and prints only what is new.
    let more = cert("create --region eu:2 --region ap:7-7", &directory).await;
    assert_snapshot!(more.text(), @r#"
    COPY TO                FILES IN certs
    node 7 of region `ap`  node-7.ap.crt  node-7.ap.key
    node 2 of region `eu`  node-2.eu.crt  node-2.eu.key

    Configuration of a node, if you install its files under these names:

    [tls]
    ca = "/etc/tombolo/ca.crt"
    cert = "/etc/tombolo/node.crt"
    key = "/etc/tombolo/node.key"

    certs/authority has the private keys of the CAs, which can issue certificates for every node and
    user. Store it in a safe place, not on a node.
    "#);
    let same = cert("create --cluster shop --region eu:2 --user admin", &directory).await;
    assert_snapshot!(same.text(), @"All of these certificates exist already; `tombolo cert renew` replaces them.");
}

#[tokio::test]
async fn commands_use_the_contexts_that_create_prints() {
    let temporary = tempfile::tempdir().expect("a directory");
    let command = "create --cluster shop --region us:1 --region eu:1 --user admin";
    let text = cert(command, &temporary.path().join("certs")).await.text();
    let (_, rest) = text.split_once("contexts.toml:\n").expect("contexts");
    let (contexts, _) = rest.split_once("\ncerts/authority").expect("the end");
    let file = temporary.path().join("contexts.toml");
    let (eu, us) = (free_address(), free_address());
    fs::write(&file, contexts.replacen("HOST:7101", &eu, 1).replace("HOST:7101", &us))
        .expect("written");
    let next =
        line("get k --timeout 100ms").env("TOMBOLO_CONTEXTS_FILE", file.display().to_string());
    let error = next.run().await.err;
    assert!(error.contains(&format!("{us}: ")), "{error}");
}

#[tokio::test]
async fn create_rejects_invalid_names_and_writes_nothing() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path().join("certs");
    for (command, reason) in [
        ("create --cluster shop", "pass nodes with --region us:3"),
        ("create --region us:1", "pass the nodes' cluster_id with --cluster"),
        ("create --cluster shop --region user:1", "invalid region `user`"),
        ("create --cluster shop --region US:1", "invalid name `node-1.US.shop"),
        ("create --cluster shop --user a.b", "invalid name `a.b.user.shop"),
        ("create --cluster=-shop --user a", "invalid domain `-shop.tombolo.internal`"),
        ("create --domain Shop --user a", "invalid domain `Shop`"),
        ("create --cluster shop --region us:1 --host node-2.us=a", "no such node in --region"),
        (
            "create --cluster shop --region us:1 --host node-1.us=tombolo.internal",
            "hosts must be outside of the cluster's domain",
        ),
    ] {
        let refused = cert(command, &directory).await;
        assert_eq!(refused.exit, Exit::Usage, "{command}");
        assert!(refused.err.contains(reason), "{command}: {}", refused.err);
        assert!(!directory.exists(), "{command}");
    }
}

#[tokio::test]
async fn create_changes_no_existing_certificate() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path();
    create(directory).await;
    for (command, reason) in [
        ("create --cluster other --user a", "are for shop.tombolo.internal, not for other"),
        ("create --region us:1 --host node-1.us=a", "has a certificate already"),
    ] {
        let refused = cert(command, directory).await;
        assert_eq!(refused.exit, Exit::Usage, "{command}");
        assert!(refused.err.contains(reason), "{command}: {}", refused.err);
    }
}

#[tokio::test]
async fn renew_replaces_named_and_expiring_certificates() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path();
    create(directory).await;
    let read = |file: &str| fs::read_to_string(directory.join(file)).expect("text");

    let (before, other) = (read("node-1.us.crt"), read("node-2.us.crt"));
    assert_snapshot!(cert("renew node-1.us", directory).await.text(), @"
    COPY TO                FILES IN certs
    node 1 of region `us`  node-1.us.crt  node-1.us.key

    Nodes load new files within 30 seconds, without a restart.
    ");
    assert_ne!(read("node-1.us.crt"), before);
    let none = cert("renew", directory).await.text();
    assert!(none.starts_with("No certificate expires within 60 days. The first is "), "{none}");

    // Issued by the same CA, for a shorter time.
    let authority = read("authority/region-us.pem");
    let authority = tombolo_authority::Authority::from_pem(&authority).expect("a CA");
    let now = SystemTime::now();
    let short = authority.with_validity(now - DAY..now + 59 * DAY).node(1, &[]).expect("issued");
    fs::write(directory.join("node-1.us.crt"), short.cert).expect("written");
    let renewed = cert("renew", directory).await.text();
    assert!(renewed.contains("node-1.us.crt") && !renewed.contains("node-2.us.crt"), "{renewed}");
    assert_eq!(read("node-2.us.crt"), other);

    let unknown = cert("renew node-3.us", directory).await;
    assert_eq!(unknown.exit, Exit::Usage);
    assert_snapshot!(unknown.err, @"error: certs has no certificate `node-3.us`; names are those of the files, as in node-1.us");
    let empty = cert("renew", &directory.join("authority")).await;
    assert_eq!(empty.exit, Exit::Usage);
    assert_snapshot!(empty.err, @"error: certs has no certificates: create them with `tombolo cert create`, or pass their directory with --out");
}

#[tokio::test]
async fn each_step_of_a_rotation_names_the_next() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path();
    create(directory).await;
    let refuse = async |step: &str, next: &str| {
        let refused = cert(&format!("renew {step}"), directory).await;
        assert_eq!(refused.exit, Exit::Usage, "{step}");
        assert!(refused.err.contains(next), "{step}: {}", refused.err);
    };
    refuse("--ca=switch", "`tombolo cert renew --ca`").await;
    refuse("--ca=finish", "`tombolo cert renew --ca`").await;
    assert_snapshot!(cert("renew --ca", directory).await.text(), @"
    COPY TO                FILES IN certs
    every node and client  ca.crt

    ca.crt has a new root, which has not issued any certificate yet.
    When every node and client has this file, run: tombolo cert renew --ca=switch
    ");
    refuse("--ca", "--ca=switch").await;
    refuse("--ca=finish", "--ca=switch").await;
    assert_snapshot!(cert("renew --ca=switch", directory).await.text(), @"
    COPY TO                FILES IN certs
    node 1 of region `us`  node-1.us.crt  node-1.us.key
    node 2 of region `us`  node-2.us.crt  node-2.us.key
    user `admin`           admin.user.crt  admin.user.key

    The new root has issued these certificates.
    When every node and client has its files, run: tombolo cert renew --ca=finish
    ");
    refuse("--ca", "--ca=finish").await;
    refuse("--ca=switch", "--ca=finish").await;
    assert_snapshot!(cert("renew --ca=finish", directory).await.text(), @"
    COPY TO                FILES IN certs
    every node and client  ca.crt

    ca.crt has only the new root. Nodes that have this file reject certificates of the old one.
    ");
    refuse("--ca=finish", "`tombolo cert renew --ca`").await;
}

#[tokio::test]
async fn an_expiring_root_is_reported() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path();
    create(directory).await;
    // A root whose certificate another root issued: roots have no shorter validity of their own.
    let now = SystemTime::now();
    let short = Root::new("tombolo.internal").expect("a root").with_validity(now..now + 300 * DAY);
    let short = short.region("shop", &[]).expect("a CA").to_pem();
    fs::write(directory.join("ca.crt"), short).expect("written");
    assert_eq!(Directory::open(directory).expect("valid").domain(), "shop.tombolo.internal");
    let warned = cert("renew node-1.us", directory).await;
    assert_eq!(warned.exit, Exit::Ok, "{}", warned.err);
    assert!(warned.err.starts_with("warning: the root CA expires on "), "{}", warned.err);
}

#[tokio::test]
async fn certificates_that_python_refuses_are_reported_until_they_are_renewed() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path();
    let released = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/authority/tests/released/0.2");
    copy_dir(released.as_ref(), directory);
    let show = async |file: &str| line("cert show").word(directory.join(file)).run().await.err;
    let warning = show("").await;
    assert_snapshot!(warning, @"warning: gRPC clients in Python and Java refuse a certificate with an IP address if its CA restricts addresses; with authority/root.pem in place, run `tombolo cert renew node-1.us`");
    assert_eq!(show("node-1.us.crt").await, warning);
    assert_eq!(show("node-2.us.crt").await, "");
    assert_eq!(cert("renew", directory).await.err, warning);

    let renewed = cert("renew node-1.us", directory).await;
    assert_eq!((renewed.exit, renewed.err.as_str()), (Exit::Ok, ""));
    assert_eq!(show("").await, "");
}

#[tokio::test]
async fn show_reads_files_as_editors_save_them_up_to_a_limit() {
    let temporary = tempfile::tempdir().expect("a directory");
    let file = temporary.path().join("ca.crt");
    let pem = Root::new("shop.tombolo.internal").expect("a root").certificate().pem.clone();
    let windows = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
    for saved in [
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.into_bytes(),
        pem.replace('\n', "\r").into_bytes(),
        [&b"# Zo\xeb\n"[..], pem.as_bytes()].concat(),
    ] {
        fs::write(&file, saved).expect("written");
        let shown = line("cert show -o raw").word(&file).run().await;
        assert_eq!(shown.text(), pem, "{}", shown.err);
    }
    let endless = line("cert show /dev/zero").run().await.err;
    assert!(endless.contains("larger than the limit"), "{endless}");
}

#[tokio::test]
async fn a_server_that_does_not_respond_is_unavailable() {
    let address = free_address();
    let refused = line("cert show").word(&address).run().await;
    assert_eq!(refused.exit, Exit::Unavailable);
    assert!(
        refused.err.starts_with(&format!("error: {address}: cannot connect: ")),
        "{}",
        refused.err
    );
}

#[tokio::test]
async fn show_prints_owners_and_expiry() {
    let temporary = tempfile::tempdir().expect("a directory");
    let directory = temporary.path();
    create(directory).await;
    let show = async |file: &str| {
        let shown = line("cert show").word(directory.join(file)).on_tty().run().await;
        mask(shown, directory)
    };
    let table = show("").await.text();
    let columns = |line: &str| {
        let words = line.split("  ").map(str::trim).filter(|word| !word.is_empty());
        words.map(str::to_owned).collect::<Vec<_>>()
    };
    let rows: Vec<Vec<String>> = table.lines().map(columns).collect();
    assert_eq!(rows[0], ["FILE", "OWNER", "EXPIRES", "REMAINING", "ISSUER"]);
    let files: Vec<[&str; 3]> =
        rows[1..].iter().map(|row| [&*row[0], &*row[1], &*row[4]]).collect();
    assert_eq!(files[0], ["admin.user.crt", "user `admin`", "Tombolo CA of users"]);
    assert_eq!(files[1][0], "ca.crt");
    assert!(files[1][1].starts_with("Tombolo root CA 20"), "{}", files[1][1]);
    assert_eq!(files[2], ["node-1.us.crt", "node 1 of region `us`", "Tombolo CA of region us"]);

    let details = show("node-1.us.crt").await.text();
    let owner = "owner       node 1 of region `us`\n\
                 names       node-1.us.shop.tombolo.internal, us.shop.tombolo.internal\n\
                 issuer      Tombolo CA of region us\n\
                 valid       20";
    assert!(details.starts_with(owner), "{details}");
    assert_eq!(details.matches("fingerprint ").count(), 2, "the node and its CA: {details}");

    let json = line("cert show -o json").word(directory.join("node-1.us.crt")).run().await.text();
    let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    let node = &json["certificates"][0];
    for (field, value) in [("kind", "node"), ("region", "us"), ("nodeId", "1")] {
        assert_eq!(node[field], value, "{field}");
    }
    assert!((330..365).contains(&node["remainingDays"].as_i64().expect("a number")), "{node}");
    assert_eq!(json["certificates"][1]["kind"], "ca");

    let key = show("node-1.us.key").await;
    assert_eq!(key.exit, Exit::Other);
    assert_snapshot!(key.err, @"error: certs/node-1.us.key: it has a private key and no certificate; the certificate is in the .crt file");
    assert_snapshot!(show("missing").await.err, @"error: certs/missing: No such file or directory (os error 2)");
    fs::write(directory.join("ca.key"), [0xff, 0xfe]).expect("written");
    assert_snapshot!(show("ca.key").await.err, @"error: certs/ca.key: it has no certificate in PEM format");
}
