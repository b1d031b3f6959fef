//! What general gRPC clients expect of the client port.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::FileDescriptorProto;
use tombolo_proto::v1::{
    self as pb, kv_service_client::KvServiceClient,
    namespace_service_client::NamespaceServiceClient,
};
use tombolo_service::reason::Reason;
use tombolo_testing::{Home, Process, block_until, server_ports};
use tonic::{
    Code, Request, Status,
    client::Grpc,
    codec::CompressionEncoding,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, ServerReflectionResponse, server_reflection_request::MessageRequest,
    server_reflection_response::MessageResponse,
};

/// Both versions have the same messages.
const REFLECTION: [&str; 2] = [
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

async fn start(home: &Home) -> (Process, Channel) {
    let address = server_ports().to_string();
    let server = home.server(&address, "--shards 1");
    home.run(&format!("put k v -e {address} --timeout 60s")).succeeds();
    (server, Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap())
}

/// Returns the first response.
async fn call<Q, R>(mut grpc: Grpc<Channel>, path: &str, request: Q) -> Result<Option<R>, Status>
where
    Q: prost::Message + 'static,
    R: prost::Message + Default + 'static,
{
    grpc.ready().await.unwrap();
    let (request, path) = (Request::new(request), path.parse().unwrap());
    grpc.server_streaming(request, path, ProstCodec::default()).await?.get_mut().message().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reflection_describes_health_and_the_details_of_errors() {
    let home = Home::new();
    let (_server, channel) = start(&home).await;
    for path in REFLECTION {
        let ask = async |question: MessageRequest| {
            let (host, message_request) = (String::new(), Some(question.clone()));
            let request = ServerReflectionRequest { host, message_request };
            let answer = call(Grpc::new(channel.clone()), path, request).await;
            let answer: Option<ServerReflectionResponse> =
                answer.unwrap_or_else(|status| panic!("{question:?}: {status}"));
            answer.unwrap().message_response.unwrap()
        };
        let listed = format!("{:?}", ask(MessageRequest::ListServices(String::new())).await);
        assert!(listed.contains("grpc.health.v1.Health"), "{listed}");

        let mut questions = [
            "tombolo.v1.KvService",
            "grpc.health.v1.Health",
            "google.rpc.Status",
            "google.rpc.ErrorInfo",
            "google.rpc.RetryInfo",
        ]
        .map(|symbol| MessageRequest::FileContainingSymbol(symbol.to_owned()))
        .to_vec();
        // Clients need the imports, too.
        let mut imports = BTreeSet::new();
        while let Some(question) = questions.pop() {
            let MessageResponse::FileDescriptorResponse(files) = ask(question.clone()).await else {
                panic!("{question:?} is not answered");
            };
            let file = FileDescriptorProto::decode(&files.file_descriptor_proto[0][..]).unwrap();
            let new = file.dependency.into_iter().filter(|name| imports.insert(name.clone()));
            questions.extend(new.map(MessageRequest::FileByFilename));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_service_accepts_gzip() {
    let home = Home::new();
    let (_server, channel) = start(&home).await;
    let with = |encoding| Grpc::new(channel.clone()).send_compressed(encoding);
    let code = |result: Result<Option<()>, Status>| result.err().map(|status| status.code());
    let others = [REFLECTION[0], REFLECTION[1], "/grpc.health.v1.Health/Check"];
    for path in pb::RPC_PATHS.iter().chain(&others) {
        let plain = code(call(Grpc::new(channel.clone()), path, ()).await);
        assert_eq!(code(call(with(CompressionEncoding::Gzip), path, ()).await), plain, "{path}");
    }

    let mut namespaces =
        NamespaceServiceClient::new(channel.clone()).send_compressed(CompressionEncoding::Gzip);
    let request = pb::DeleteNamespaceRequest { name: "carts".to_owned(), ..Default::default() };
    assert_eq!(namespaces.delete_namespace(request).await.unwrap_err().code(), Code::NotFound);
    let audited = || home.run("audit show tombolo-data --target namespace:carts").succeeds();
    block_until("the audit log has the target", || !audited().is_empty());

    for (path, bytes) in [("/tombolo.v1.KvService/Put", 5 << 20), (others[2], 2 << 10)] {
        let refused = call::<_, ()>(with(CompressionEncoding::Gzip), path, "a".repeat(bytes)).await;
        assert_eq!(Reason::of(&refused.unwrap_err()), Some(Reason::MessageTooLarge), "{path}");
    }
    let refused = call::<_, ()>(with(CompressionEncoding::Zstd), others[2], ()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
    assert_eq!(refused.metadata().get("grpc-accept-encoding").unwrap(), "gzip,identity");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_with_too_many_parts_or_levels_is_refused_on_every_path() {
    let home = Home::new();
    let (_server, channel) = start(&home).await;
    let plain = KvServiceClient::new(channel);
    let commit = |count| pb::CommitRequest {
        namespace: "default".into(),
        writes: vec![pb::Write::default(); count],
        ..Default::default()
    };
    let frame = |count| {
        let request = Some(pb::multiplexed_call::Request::Commit(commit(count)));
        pb::MultiplexRequest { calls: vec![pb::MultiplexedCall { request, ..Default::default() }] }
    };
    for mut kv in [plain.clone(), plain.clone().send_compressed(CompressionEncoding::Gzip)] {
        let single = kv.commit(commit(40_000)).await.unwrap_err();
        let mut first_reply = async |count| {
            kv.multiplex(tokio_stream::once(frame(count))).await?.get_mut().message().await
        };
        for refused in [single, first_reply(40_000).await.unwrap_err()] {
            assert_eq!(Reason::of(&refused), Some(Reason::BatchTooLarge), "{refused}");
            assert!(refused.message().contains("more than 32768 list entries"), "{refused}");
        }
        // Below that limit, only the call fails, and the stream goes on.
        let reply = first_reply(8000).await.unwrap().unwrap().replies.remove(0).response;
        assert!(matches!(reply, Some(pb::multiplexed_reply::Response::Failed(_))), "{reply:?}");
    }

    let nest = |value, _| {
        let fields = vec![pb::MapField { value, ..Default::default() }];
        Some(pb::Value {
            kind: Some(pb::value::Kind::Map(pb::MapValue { fields })),
            ..Default::default()
        })
    };
    let deep = pb::PutRequest { value: (0..34).fold(None, nest), ..Default::default() };
    let refused = plain.clone().put(deep).await.unwrap_err();
    assert_eq!(Reason::of(&refused), Some(Reason::RequestInvalid), "{refused}");
    assert!(refused.message().contains("nested more than 100 deep"), "{refused}");
}
