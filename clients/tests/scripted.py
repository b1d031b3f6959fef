"""A node that answers puts and gets from a script, over gRPC and over HTTP. It does not know queries."""

import base64
import contextlib
import json
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import grpc
from google.protobuf.json_format import ParseDict
from google.rpc import error_details_pb2, status_pb2

from support import PATIENCE, free_ports
from tombolo._proto import cluster_pb2, kv_pb2, namespace_pb2

_DOT = {"region": 1, "incarnation": 1, "seq": "1"}
_COMMITTED = {"committed": True, "failedChecks": [], "results": [{"dot": _DOT, "context": ""}]}
_NAMESPACE = {"namespace": {"name": "default", "id": 1, "rule": "RULE_LWW"}}
_HTTP_STATUS = {
    "INVALID_ARGUMENT": 400,
    "OUT_OF_RANGE": 400,
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "ABORTED": 409,
    "ALREADY_EXISTS": 409,
    "FAILED_PRECONDITION": 409,
    "RESOURCE_EXHAUSTED": 429,
    "INTERNAL": 500,
    "UNIMPLEMENTED": 501,
    "UNAVAILABLE": 503,
    "DEADLINE_EXCEEDED": 504,
}


@dataclass(frozen=True)
class Failure:
    code: str
    reason: str
    metadata: dict[str, str] = field(default_factory=dict)
    has_delay: bool = False


# The node never answers this attempt.
SILENCE = Failure("UNAVAILABLE", "")


class ScriptedNode:
    """The attempts for a key fail as its script says, and succeed after its end."""

    def __init__(self) -> None:
        self.port = free_ports(4)
        self.endpoints = [f"127.0.0.1:{self.port}"]
        self.scripts: dict[str, Sequence[Failure]] = {}
        self.request_ids: dict[str, list[str]] = defaultdict(list)
        """By key, one for each attempt. Those of reads are empty."""
        self.holder_script: list[Failure] = []
        """The next answers to the question whether the region holds a namespace. After them, it does."""
        self.holder_questions = 0
        self._stopped = threading.Event()

    def answer_holder_question(self) -> Failure | None:
        self.holder_questions += 1
        return self.holder_script.pop(0) if self.holder_script else None

    def attempt(self, key: bytes, request_id: str) -> Failure | None:
        script, attempts = self.scripts[key.decode()], self.request_ids[key.decode()]
        attempts.append(request_id)
        failure = script[len(attempts) - 1] if len(attempts) <= len(script) else None
        if failure is SILENCE:
            self._stopped.wait(2 * PATIENCE)
        return failure

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        over_grpc = grpc.server(ThreadPoolExecutor(64), [_grpc_cluster(self), _grpc_namespaces(), _grpc_keys(self)])
        over_grpc.add_insecure_port(self.endpoints[0])
        over_grpc.start()
        with _HttpServer(self) as over_http:
            threading.Thread(target=over_http.serve_forever, args=[0.05]).start()
            try:
                yield
            finally:
                self._stopped.set()
                over_http.shutdown()
                over_grpc.stop(0).wait(PATIENCE)


def _grpc_cluster(node: ScriptedNode) -> Any:
    cluster = {"clusterId": "scripted", "region": "us", "shardCount": 1, "level": 5}
    cluster |= {"nodes": [{"nodeId": 1, "clientAddress": node.endpoints[0]}]}
    cluster |= {"leaders": [{"shard": 0, "leaderNodeId": 1, "term": 1}]}
    reply = ParseDict(cluster, cluster_pb2.GetClusterResponse()).SerializeToString()
    methods = {"GetCluster": grpc.unary_unary_rpc_method_handler(lambda *_: reply)}
    return grpc.method_handlers_generic_handler("tombolo.v1.ClusterService", methods)


def _grpc_namespaces() -> Any:
    reply = ParseDict(_NAMESPACE, namespace_pb2.GetNamespaceResponse()).SerializeToString()
    methods = {"GetNamespace": grpc.unary_unary_rpc_method_handler(lambda *_: reply)}
    return grpc.method_handlers_generic_handler("tombolo.v1.NamespaceService", methods)


def _grpc_keys(node: ScriptedNode) -> Any:
    def method(request_type: Any, reply: Any) -> Any:
        def handle(encoded: bytes, context: Any) -> Any:
            request = request_type.FromString(encoded)
            key = request.writes[0].key if request_type is kv_pb2.CommitRequest else request.key
            named = getattr(request, "request_id", None)
            if failure := node.attempt(key, f"{named.client}-{named.number}" if named and named.client else ""):
                _abort(context, failure)
            return reply.SerializeToString()

        return grpc.unary_unary_rpc_method_handler(handle)

    def confirm_holder(_: bytes, context: Any) -> bytes:
        if failure := node.answer_holder_question():
            _abort(context, failure)
        return b""

    methods = {
        "AwaitReplication": grpc.unary_unary_rpc_method_handler(confirm_holder),
        "Get": method(kv_pb2.GetRequest, kv_pb2.GetResponse()),
        "Put": method(kv_pb2.PutRequest, ParseDict({"dot": _DOT}, kv_pb2.PutResponse())),
        "Mutate": method(kv_pb2.MutateRequest, ParseDict({"dot": _DOT}, kv_pb2.MutateResponse())),
        "Commit": method(kv_pb2.CommitRequest, ParseDict(_COMMITTED, kv_pb2.CommitResponse())),
        "Query": grpc.unary_stream_rpc_method_handler(lambda _, call: call.abort(grpc.StatusCode.UNIMPLEMENTED, "")),
    }
    return grpc.method_handlers_generic_handler("tombolo.v1.KvService", methods)


def _abort(context: Any, failure: Failure) -> None:
    code = grpc.StatusCode[failure.code]
    status = status_pb2.Status(code=code.value[0], message="scripted")
    status.details.add().Pack(
        error_details_pb2.ErrorInfo(reason=failure.reason, domain="tombolo", metadata=failure.metadata)
    )
    if failure.has_delay:
        status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay={"nanos": 1_000_000}))
    context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
    context.abort(code, status.message)


class _HttpServer(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, node: ScriptedNode) -> None:
        super().__init__(("127.0.0.1", node.port + 3), _HttpHandler)
        self.node = node


class _HttpHandler(BaseHTTPRequestHandler):
    """Serves a namespace, `:commit`, `:batchGet` and `:awaitReplication`."""

    server: _HttpServer

    def do_GET(self) -> None:
        if self.path.startswith("/v1/namespaces/"):
            self._respond(_NAMESPACE, None)
        else:
            self.send_error(501)

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        failure: Failure | None
        reply: dict[str, Any] = {}
        if self.path.partition("?")[0].endswith(":query"):
            failure = Failure("NOT_FOUND", "ROUTE_NOT_FOUND", {"retry": "never"})
        elif ":awaitReplication" in self.path:
            failure = self.server.node.answer_holder_question()
        elif "writes" in request:
            key = base64.urlsafe_b64decode(request["writes"][0]["keyBase64"] + "==")
            failure = self.server.node.attempt(key, "{client}-{number}".format_map(request["requestId"]))
            reply = _COMMITTED
        else:
            key = base64.urlsafe_b64decode(request["keysBase64"][0] + "==")
            failure = self.server.node.attempt(key, "")
            reply = {"results": [{"key": key.decode(), "versions": [], "context": ""}]}
        if failure is not SILENCE:
            self._respond(reply, failure)

    def _respond(self, reply: dict[str, Any], failure: Failure | None) -> None:
        if failure:
            reply = {"code": failure.code, "reason": failure.reason, "message": "scripted", "details": failure.metadata}
        body = json.dumps(reply).encode()
        self.send_response(_HTTP_STATUS[failure.code] if failure else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        if failure and failure.has_delay:
            self.send_header("Retry-After", "0")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        """Writes no line for each request."""
