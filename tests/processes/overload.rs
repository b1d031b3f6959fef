//! Nodes that get far more calls than they can execute. Virtual time has no overload.

mod slow {
    mod real_time {
        use std::{collections::BTreeMap, time::Duration};

        use futures::future::join_all;
        use tokio::{task::JoinSet, time::Instant};
        use tombolo_proto::v1::kv_service_client::KvServiceClient;
        use tombolo_testing::{
            Server, metric_at, new_request_id, put_request, wait_until, world::reason,
        };

        /// Each new call takes the place of one that has ended, so refused callers return at once.
        const CALLERS: usize = 3000;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn overload_causes_no_election_and_no_call_lacks_a_leader() {
            let data = tempfile::tempdir().unwrap();
            let mut servers = vec![Server::start(data.path().join("1"), None)];
            let admin = servers[0].client().await.admin();
            for name in ["2", "3"] {
                servers.push(Server::start(data.path().join(name), Some(&servers[0])));
                servers[servers.len() - 1].client().await;
            }
            let of_all = async |name: &str| {
                join_all(servers.iter().map(async |it| metric_at(&it.http(), name).await)).await
            };
            wait_until("each node leads one of the shards", async || {
                admin.placement().await.is_ok_and(|it| it.stable)
                    && of_all("tombolo_raft_is_leader").await == [1.0; 3]
                    && of_all("tombolo_raft_has_quorum").await == [3.0; 3]
            })
            .await;
            let terms = of_all("tombolo_raft_term").await;

            let (end, mut callers) = (Instant::now() + Duration::from_secs(12), JoinSet::new());
            for server in &servers {
                let kv =
                    KvServiceClient::connect(format!("http://{}", server.address())).await.unwrap();
                for number in 0..CALLERS {
                    let mut kv = kv.clone();
                    callers.spawn(async move {
                        let mut reasons = Vec::new();
                        while Instant::now() < end {
                            let mut put = put_request(format!("k{number}"), vec![7; 256]);
                            put.request_id = Some(new_request_id());
                            reasons.push(
                                kv.put(put).await.map_or_else(|it| reason(&it), |_| "OK".into()),
                            );
                        }
                        reasons
                    });
                }
            }
            wait_until("calls wait for their start", async || {
                of_all("tombolo_rpc_waiting").await.iter().any(|it| *it > 0.0)
            })
            .await;
            let mut counts = BTreeMap::<String, u32>::new();
            for reason in callers.join_all().await.into_iter().flatten() {
                *counts.entry(reason).or_default() += 1;
            }

            println!("{counts:?}");
            assert!(counts.contains_key("OK") && !counts.contains_key("NO_LEADER"), "{counts:?}");
            assert_eq!(of_all("tombolo_raft_term").await, terms);
        }
    }
}
