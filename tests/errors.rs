//! The error reasons, their metadata, and their reference page.

use std::{collections::BTreeSet, time::Duration};

use tombolo_proto::v1::{
    self as pb, kv_service_client::KvServiceClient, multiplexed_call::Request,
    multiplexed_reply::Response,
};
use tombolo_service::reason::{self, Reason, Retry};
use tombolo_testing::{Cluster, put_request};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

#[test]
fn the_reference_page_matches_the_code() {
    crate::docs::assert_generated("docs/reference/errors.md", &reason::render_markdown());
}

#[test]
fn every_reason_has_a_unique_well_formed_name_that_parses_back() {
    let names: BTreeSet<_> = Reason::ALL.iter().map(|reason| reason.as_str()).collect();
    assert_eq!(names.len(), Reason::ALL.len());
    for &reason in Reason::ALL {
        let name = reason.as_str();
        assert!(name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_'), "{name}");
        assert!((1..=63).contains(&name.len()), "{name}");
        assert_eq!(Reason::parse(name), Some(reason));
        assert!(reason.meaning().ends_with('.') && reason.action().ends_with('.'), "{name}");
    }
    assert_eq!(Reason::parse("key_empty"), None);
    assert_eq!(Reason::parse(""), None);
}

#[test]
fn every_reason_survives_encoding_and_decoding() {
    for &reason in Reason::ALL {
        let sent = reason.status("message", &[("key", "value".into())]);
        let mut headers = tonic::codegen::http::HeaderMap::new();
        sent.add_header(&mut headers).unwrap();

        let received = Status::from_header_map(&headers).unwrap();

        assert_eq!(Reason::of(&received), Some(reason));
        assert_eq!(received.code(), reason.code());
    }
}

#[test]
fn status_codes_match_the_retry_rules_of_client_libraries() {
    for &reason in Reason::ALL {
        let name = reason.as_str();
        match reason.retry() {
            Retry::Never | Retry::AfterRead => {
                assert_eq!(reason.retry_delay(), None, "{name} must not invite a retry");
                assert_ne!(reason.code(), Code::Unavailable, "{name}: generic clients retry that");
            }
            Retry::Anywhere => {
                let code = reason.code();
                assert!(matches!(code, Code::Unavailable | Code::ResourceExhausted), "{name}");
            }
            Retry::SameRequestId => {
                let code = reason.code();
                let unknown = [Code::Unavailable, Code::DeadlineExceeded, Code::Internal];
                assert!(unknown.contains(&code), "{name}: {code:?} means that nothing was written");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_only_the_errors_of_writes_speak_of_a_write() {
    let mut cluster = Cluster::start_configured(&[("us", 2)], 1, |config| {
        config.limits.default_deadline = Duration::from_millis(500);
    })
    .await;
    cluster.make_leader(0).await;
    cluster.nodes[1].stop().await;
    let address = format!("http://{}", cluster.nodes[0].config.listen.client);
    let kv = KvServiceClient::connect(address).await.unwrap();
    let namespace = || "default".to_owned();
    let get = || pb::GetRequest { namespace: namespace(), key: "k".into(), ..Default::default() };
    let multiplexed = async |request: Request| {
        let call = pb::MultiplexedCall { request: Some(request), ..Default::default() };
        let calls = tokio_stream::iter([pb::MultiplexRequest { calls: vec![call] }]);
        let mut replies = kv.clone().multiplex(calls).await.unwrap().into_inner();
        match replies.message().await.unwrap().unwrap().replies.remove(0).response {
            Some(Response::Failed(it)) => Status::with_details(it.code.into(), "", it.details),
            other => panic!("{other:?}"),
        }
    };
    let scan = async {
        let request = pb::ScanRequest { namespace: namespace(), ..Default::default() };
        kv.clone().scan(request).await?.into_inner().message().await
    };

    // All at once, while the node still leads.
    let (get, scan, shared_get, put, shared_put) = tokio::join!(
        Box::pin(async { kv.clone().get(get()).await.unwrap_err() }),
        Box::pin(scan),
        Box::pin(multiplexed(Request::Get(get()))),
        Box::pin(async { kv.clone().put(put_request("k", "v")).await.unwrap_err() }),
        Box::pin(multiplexed(Request::Put(put_request("k", "v")))),
    );

    let advice = |status: &Status| {
        let metadata = status.get_details_error_info().unwrap().metadata;
        format!("{}, {}", metadata["retry"], metadata.get("write").map_or("-", String::as_str))
    };
    for read in [get, scan.unwrap_err(), shared_get] {
        assert_eq!(advice(&read), "safe, -", "{read:?}");
    }
    for write in [put, shared_put] {
        let is_refused = Reason::of(&write).unwrap().retry() == Retry::Anywhere;
        let expected = if is_refused { "safe, -" } else { "same_id, may stand" };
        assert_eq!(advice(&write), expected, "{write:?}");
    }
    cluster.stop().await;
}
