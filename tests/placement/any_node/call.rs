//! Sends the JSON form of any request through gRPC or HTTP.

use http_body_util::BodyExt as _;
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use tombolo_json::Json;
use tombolo_testing::world::reason;
use tonic::{
    Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder},
    transport::Channel,
};
use tonic_prost::ProstEncoder;

use crate::api::http::client::{Http, Reply, encoded, items, text};

/// A method, a path and an RPC.
pub(super) type Route = (&'static str, &'static str, &'static str);

/// From the manual, which another test compares with the server's table.
pub(super) fn routes() -> impl Iterator<Item = Route> {
    include_str!("../../../docs/reference/http.md").lines().filter_map(|line| {
        let (route, rpc) = line.strip_prefix("| `")?.strip_suffix("` |")?.split_once("` | `")?;
        let (method, path) = route.split_once(' ')?;
        path.starts_with("/v1/").then_some((method, path, rpc))
    })
}

pub(super) fn route_of(rpc: &str, request: &str) -> Route {
    let fits = |it: &Route| match rpc {
        "Mutate" => (it.0 == "PATCH") == request.contains("mergePatch"),
        "Touch" => it.1.contains("{key}") != request.contains("keyBase64"),
        _ => true,
    };
    routes().filter(|it| it.2 == rpc).find(fits).unwrap_or_else(|| panic!("{rpc} has no route"))
}

pub(super) enum Transport {
    Grpc(Channel),
    Http(Http),
}

impl Transport {
    /// The reply, or an object with the `reason` and `message` of the error. The messages of a stream are
    /// joined. A watch returns the sorted `entries` of its snapshot.
    pub(super) async fn call(&self, name: &str, request: &str) -> Value {
        let mut services = tombolo_json::descriptors().services();
        let rpc = services.find_map(|it| it.methods().find(|rpc| rpc.name() == name)).unwrap();
        let reply = match self {
            Self::Grpc(channel) => call_grpc(channel, &rpc, request)
                .await
                .unwrap_or_else(|it| json!({ "reason": reason(&it), "message": it.message() })),
            Self::Http(http) => call_http(http, name, request).await,
        };
        let Some(events) = reply.get("events").filter(|_| name == "Watch") else { return reply };
        let mut entries: Vec<_> =
            items(events).iter().filter_map(|it| it.get("snapshotEntry")).collect();
        entries.sort_by_key(ToString::to_string);
        json!({ "entries": entries })
    }
}

async fn call_grpc(
    channel: &Channel,
    rpc: &MethodDescriptor,
    request: &str,
) -> Result<Value, Status> {
    let mut message = DynamicMessage::new(rpc.input());
    tombolo_json::merge(&mut message, request.as_bytes()).map_err(Status::invalid_argument)?;
    let path = format!("/{}/{}", rpc.parent_service().full_name(), rpc.name()).parse().unwrap();
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let response = grpc.server_streaming(Request::new(message), path, Dynamic(rpc.output()));
    let (mut messages, mut reply) = (response.await?.into_inner(), Value::Null);
    while !has_snapshot(&reply)
        && let Some(message) = messages.message().await?
    {
        let json = serde_json::to_value(Json::new(&rpc.output(), &message.encode_to_vec()));
        join(&mut reply, json.unwrap());
    }
    Ok(reply)
}

async fn call_http(http: &Http, rpc: &str, request: &str) -> Value {
    let (method, template, _) = route_of(rpc, request);
    let mut fields: Value = serde_json::from_str(request).unwrap();
    let mut path = fill(template, rpc, &mut fields);
    let (mut http, mut body) = (http.clone(), String::new());
    match (method, rpc) {
        ("PUT", _) => body += text(&take(&mut fields, "value")["data"]),
        ("PATCH", "Mutate") => {
            http = http.with("content-type", "application/merge-patch+json");
            body += text(&take(&mut fields, "operations")[0]["mergePatch"]);
        }
        ("POST" | "PATCH", _) => body = std::mem::replace(&mut fields, json!({})).to_string(),
        _ => {}
    }
    let query = fields.as_object().unwrap().iter().flat_map(|(name, it)| parameters(name, it));
    for (index, parameter) in query.enumerate() {
        path += if index == 0 { "?" } else { "&" };
        path += &parameter;
    }
    let mut response = http.open(method, &path, body).await;
    if response.headers()["content-type"] != "application/x-ndjson" {
        let is_ok = response.status().is_success();
        let it = Reply::read(response).await.json();
        return if is_ok {
            it
        } else {
            json!({ "reason": it["reason"], "message": it["message"] })
        };
    }
    let (mut reply, mut unread) = (Value::Null, Vec::new());
    while !has_snapshot(&reply)
        && let Some(frame) = response.frame().await
    {
        unread.extend(frame.unwrap().into_data().unwrap_or_default());
        while let Some(end) = unread.iter().position(|&byte| byte == b'\n') {
            join(&mut reply, serde_json::from_slice(unread.drain(..=end).as_slice()).unwrap());
        }
    }
    reply
}

/// Moves fields of a request into its path.
fn fill(template: &str, rpc: &str, fields: &mut Value) -> String {
    let part = |(index, part): (usize, &str)| match rpc {
        _ if index % 2 == 0 => part.to_owned(),
        "UpdateNamespace" => plain(&take(&mut fields["namespace"], part)),
        "SummarizeNamespace" => plain(&take(fields, "namespace")),
        _ => plain(&take(fields, part)),
    };
    template.split(['{', '}']).enumerate().map(part).collect()
}

fn take(fields: &mut Value, name: &str) -> Value {
    fields.as_object_mut().unwrap().remove(name).unwrap_or_else(|| panic!("no field {name}"))
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), encoded)
}

fn parameters(name: &str, value: &Value) -> Vec<String> {
    match value {
        Value::Object(fields) if fields.is_empty() => vec![name.to_owned()],
        // A consistency level.
        Value::Object(fields) => fields.keys().map(|level| format!("{name}={level}")).collect(),
        Value::Array(values) => values.iter().flat_map(|it| parameters(name, it)).collect(),
        value => vec![format!("{name}={}", plain(value))],
    }
}

fn has_snapshot(reply: &Value) -> bool {
    let mut events = reply["events"].as_array().into_iter().flatten();
    events.any(|event| event["snapshotDone"]["shardsLeft"] == 0)
}

fn join(all: &mut Value, next: Value) {
    match (all, next) {
        (Value::Array(all), Value::Array(next)) => all.extend(next),
        (Value::Object(all), Value::Object(next)) => {
            next.into_iter()
                .for_each(|(name, it)| join(all.entry(name).or_insert(Value::Null), it));
        }
        (all, next) => *all = next,
    }
}

/// Decodes replies of this type.
#[derive(Clone)]
struct Dynamic(MessageDescriptor);

impl Codec for Dynamic {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = ProstEncoder<DynamicMessage>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(Default::default())
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Decoder for Dynamic {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        Ok(Some(DynamicMessage::decode(self.0.clone(), bytes).unwrap()))
    }
}
