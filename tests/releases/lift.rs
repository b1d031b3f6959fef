//! The first start on the data of a release below level 5.

use std::fs;

use tokio::net::TcpListener;
use tombolo_core::{level, roster::Roster};
use tombolo_proto::internal::v1::{
    self as pb,
    node_service_server::{NodeService, NodeServiceServer},
};
use tombolo_testing::{Invocation, copy_dir, wait_until};
use tonic::{
    Request, Response, Status,
    transport::{Server, server::TcpIncoming},
};

use super::{FIRST, load, release::Release};

type Reply<T> = Result<Response<T>, Status>;

fn stored_roster(release: &Release, node: &str) -> Option<Roster> {
    let bytes = fs::read(release.path(node).join("peers/roster")).ok()?;
    Roster::from_bytes(bytes.into()).ok()
}

/// Waits until a node has stored a roster with at least the oldest level.
pub(super) async fn wait_until_lifted(release: &Release, node: &str) {
    wait_until(&format!("{node} has a lifted roster"), async || {
        stored_roster(release, node).is_some_and(|roster| !roster.needs_lift())
    })
    .await;
}

/// Answers probes as a node with the code of this level does. Release 0.1 has no level, and no probes.
struct OldNode(Option<u32>);

fn unknown<T>() -> Reply<T> {
    Err(Status::unimplemented("unknown call"))
}

#[tombolo_proto::handlers]
impl NodeService for OldNode {
    async fn probe(&self, _: Request<pb::ProbeRequest>) -> Reply<pb::ProbeResponse> {
        let Some(level) = self.0 else { return unknown() };
        Ok(Response::new(pb::ProbeResponse { level, ..Default::default() }))
    }

    async fn read_index(&self, _: Request<pb::ReadIndexRequest>) -> Reply<pb::ReadIndexResponse> {
        unknown()
    }

    async fn report_protection(
        &self,
        _: Request<pb::ReportProtectionRequest>,
    ) -> Reply<pb::ReportProtectionResponse> {
        unknown()
    }

    async fn replace_home(
        &self,
        _: Request<pb::ReplaceHomeRequest>,
    ) -> Reply<pb::ReplaceHomeResponse> {
        unknown()
    }

    async fn recover(&self, _: Request<pb::RecoverRequest>) -> Reply<pb::RecoverResponse> {
        unknown()
    }

    async fn join(&self, _: Request<pb::JoinRequest>) -> Reply<pb::JoinResponse> {
        unknown()
    }
}

#[tokio::test]
async fn a_node_refuses_to_start_beside_an_old_node_and_changes_nothing() {
    // In the last two cases, 0.6 runs in a region that has not finished the upgrade.
    let cases =
        [(FIRST, None), ("0.2", Some(1)), ("0.5", Some(4)), ("0.5", Some(5)), (FIRST, Some(5))];
    for (name, supported) in cases {
        let mut release = Release::unpack(name);
        copy_dir(&release.path("us-2"), &release.path("before"));
        let address = load(&release, "us-1", &[]).unwrap().config.listen.raft;
        let port = TcpIncoming::from(TcpListener::bind(address).await.unwrap());
        let service = NodeServiceServer::new(OldNode(supported.map(level::code)));
        let old_node = tokio::spawn(Server::builder().serve_with_incoming(service, port));

        release.start("us-2", &[]);
        let refused = release.end("us-2").await;
        assert_eq!(refused.code, Some(78), "{refused:?}");
        assert!(refused.text().contains("an earlier release runs on node 1"), "{refused:?}");
        Invocation::of("diff").words("-r before us-2").dir(release.path("")).await.succeeds();
        old_node.abort();
    }
}

#[tokio::test]
async fn the_recovery_of_a_lost_majority_lifts_the_roster() {
    let mut release = Release::unpack("0.3");
    release.start("us-2", &[]);
    release.wait_for_line("us-2", "node started").await;
    assert!(stored_roster(&release, "us-2").unwrap().needs_lift());
    release.succeeds("us", &["ctl", "shards", "recover", "--yes", "--lost", "1,3"]).await;
    wait_until_lifted(&release, "us-2").await;
}
