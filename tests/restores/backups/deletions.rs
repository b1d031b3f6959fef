//! Namespaces that are deleted while a backup is made.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_that_is_deleted_and_created_again_is_restored_as_it_was() {
    let ((cluster, client, accounts), place) = (start().await, TempDir::new().unwrap());
    let names = one_in_each_shard(&cluster);
    // The first shard has no account.
    transfer(&accounts, &names[1..], 1).await;
    let (name, policy) = ("held".to_owned(), Some(held_by(&["us"])));
    let held = pb::Namespace { name, rule: Rule::Lww.into(), policy, ..Default::default() };
    client.admin().create(held, 0).await.unwrap();
    for name in &names {
        client.namespace("held").put(name.clone(), "v").await.unwrap();
    }
    back_up_around(&cluster, place.path(), async {
        for name in ["accounts", "held"] {
            client.admin().delete_namespace(name, None).await.unwrap();
        }
        transfer(&create_accounts(&client).await, &names, 10).await;
    })
    .await;
    let run = async |line: &str| cluster.command("us", line).arg(place.path()).await.reports();
    assert_eq!(run("backup verify").await.matches("has all its keys").count(), 2);
    assert!(run("backup restore -n accounts --as old").await.contains("restored 3 keys"));
    assert!(run("backup restore -n held --as held").await.contains("restored 4 keys"));
    cluster.stop().await;

    let (restored, client) = restore(place.path()).await;
    assert!(values(&client, "accounts").await.is_empty());
    restored.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_part_of_a_deleted_namespace_is_never_a_success() {
    let ((cluster, client, accounts), place) = (start().await, TempDir::new().unwrap());
    transfer(&accounts, &one_in_each_shard(&cluster), 1).await;
    let run = |line: &str| cluster.command("us", line).arg(place.path());
    // The split ends the snapshots of the other shards.
    let meanwhile = async {
        client.admin().delete_namespace("accounts", None).await.unwrap();
        cluster.split(2 * SHARDS).await;
    };
    let reported = back_up_with_exit(&cluster, place.path(), meanwhile, Exit::Other).await;
    assert!(reported.contains("may have only some"), "{reported}");
    for line in ["backup verify", "backup restore -n accounts --as old --yes"] {
        run(line).await.fails(1, "may have only some");
    }
    run("backup restore -n accounts --as other").await.fails(4, "may have only some");
    let backups = client.admin().list_regions().await.unwrap().regions.remove(0).backups.unwrap();
    assert!(backups.failed.is_some() && backups.verified.is_none(), "{backups:?}");
    cluster.stop().await;
}
