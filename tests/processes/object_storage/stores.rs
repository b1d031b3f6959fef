//! Stores that refuse what others accept, and environments as people set them up.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _};

use tombolo_testing::{TIMEOUT, wait_within};

use super::*;

/// A store with a rule, and a region with data.
async fn start_with(rule: Option<Rule>) -> (TempDir, Storage, Server) {
    let (data, storage) = (TempDir::new().expect("a directory"), Storage::start().await);
    storage.set_rule(rule);
    let server = start(&data).await;
    (data, storage, server)
}

fn is_conditional(request: &S3AccessContext<'_>) -> bool {
    request.headers().contains_key("if-none-match")
}

#[tokio::test]
async fn a_store_without_conditional_puts_takes_backups() {
    let rules: [Rule; 2] = [
        |request| if is_conditional(request) { Err(s3_error!(NotImplemented)) } else { Ok(()) },
        |request| if is_conditional(request) { Err(s3_error!(InvalidArgument)) } else { Ok(()) },
    ];
    let (data, storage, old) = start_with(None).await;
    for rule in rules {
        storage.set_rule(Some(rule));
        storage.succeeds(&["create", PLACE], &old).await;
    }
    let create = storage.command(&["create", PLACE], &old);
    create.env("AWS_CONDITIONAL_PUT", "disabled").await.succeeds();
    assert_eq!(storage.backups(&old).await.len(), 3);

    let new = Server::start(data.path().join("new"), None);
    let restored = new.client().await;
    storage.succeeds(&["restore", PLACE], &new).await;
    check(&restored).await;
    assert!(storage.written().last().expect("a claim").contains("/restored-in-"));
}

#[tokio::test]
async fn a_locked_bucket_gets_checksums_and_keeps_old_backups_until_it_allows_their_deletion() {
    let locked: Rule = |request| match request.s3_op().name() {
        "PutObject" if !request.headers().contains_key("x-amz-checksum-sha256") => Err(s3_error!(
            InvalidRequest,
            "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with \
             Object Lock parameters"
        )),
        "DeleteObject" | "DeleteObjects" => Err(s3_error!(AccessDenied)),
        _ => Ok(()),
    };
    let (_data, storage, server) = start_with(Some(locked)).await;
    let create = ["create", PLACE, "--keep", "1"];
    storage.succeeds(&create, &server).await;
    let errors = storage.command(&create, &server).await.reports();
    let kept = storage.backups(&server).await;
    assert!(errors.contains(&format!("warning: {} could not be deleted", kept[0])), "{errors}");
    assert!(!errors.contains("\ndeleted "), "{errors}");
    storage.succeeds(&["verify", PLACE, &kept[0]], &server).await;
    storage.command(&["delete", PLACE, &kept[0]], &server).await.fails(7, "");

    storage.set_rule(None);
    storage.succeeds(&create, &server).await;
    assert_eq!(storage.backups(&server).await.len(), 1);
}

#[tokio::test]
async fn a_store_that_calls_every_name_taken_ends_the_backup() {
    let rule: Rule =
        |request| if is_conditional(request) { Err(s3_error!(PreconditionFailed)) } else { Ok(()) };
    let (_data, storage, server) = start_with(Some(rule)).await;
    let mut create = storage.command(&["create", PLACE], &server).spawn();
    // It pauses for up to two seconds after each name.
    wait_within(2 * TIMEOUT, "the backup ends", async || create.has_ended()).await;
    let errors = create.end().await.fails(1, "are taken");
    assert!(errors.contains("trying a later one"), "{errors}");
}

#[tokio::test]
async fn line_ends_of_keys_and_unrelated_variables_do_not_matter() {
    let (_data, storage, server) = start_with(None).await;
    let create = storage
        .command(&["create", PLACE], &server)
        .envs(&[("AWS_ACCESS_KEY_ID", "key\n"), ("AWS_SECRET_ACCESS_KEY", "secret\r\n")])
        .envs(&[("AWS_REGION", "us-east-1\n"), ("AWS_SESSION_TOKEN", "")])
        .env("AWS_READ_TIMEOUT", "1000years")
        .env("CITY", OsStr::from_bytes(b"K\xf6ln"));
    create.env(OsStr::from_bytes(b"AWS_\xf6"), "1").await.succeeds();
}

#[tokio::test]
async fn an_endpoint_without_a_scheme_is_refused() {
    let (_data, storage, server) = start_with(None).await;
    let create = storage.command(&["create", PLACE], &server);
    let refused = create.env("AWS_ENDPOINT", storage.address.to_string()).await;
    refused.fails(2, "AWS_ENDPOINT must be a URL that starts with https://");
}

#[tokio::test]
async fn invalid_settings_are_recorded_as_a_failed_backup() {
    let (_data, storage, server) = start_with(None).await;
    let create = || storage.command(&["create", PLACE], &server);
    for (name, value) in [("AWS_ALLOW_HTTP", "false"), ("AWS_SECRET_ACCESS_KEY", "")] {
        create().env(name, value).await.fails(2, "");
        let status = storage.succeeds(&["status"], &server).await;
        assert!(status.contains(PLACE) && status.contains(name), "{status}");
    }
    let without_region = create().env("AWS_ALLOW_HTTP", "false");
    drop(server);
    without_region.await.fails(2, "AWS_ALLOW_HTTP");
}

#[tokio::test]
async fn a_backup_that_loses_a_part_fails_and_its_repeat_needs_no_deletion() {
    let (_data, storage, server) = start_with(None).await;
    let create = ["create", PLACE, "--keep", "1"];
    storage.succeeds(&create, &server).await;
    let (good, before) = (storage.backups(&server).await, storage.written().len());
    storage.writes.lock().expect("no test panicked here").loses_from =
        Some(storage.directory.path().join(BUCKET));
    let errors = storage.command(&create, &server).await.fails(1, "");
    let lost = storage.written()[before + 1].clone();
    let lost = lost.strip_prefix("tombolo/").expect("in the place");
    assert!(errors.contains(&format!("{lost}: it is missing")), "{errors}");
    assert_eq!(storage.backups(&server).await, good);

    storage.set_rule(Some(|request| match request.s3_op().name() {
        "DeleteObject" | "DeleteObjects" => Err(s3_error!(AccessDenied)),
        _ => Ok(()),
    }));
    storage.succeeds(&create, &server).await;
    assert_eq!(storage.backups(&server).await.len(), 2);
    storage.succeeds(&["verify", PLACE], &server).await;
}
