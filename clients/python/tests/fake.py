"""A scripted region, for replies that a real one cannot be made to give at the right moment."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import grpc
from google.rpc import error_details_pb2, status_pb2

from support import PATIENCE, free_ports
from tombolo._proto import cluster_pb2, kv_pb2, namespace_pb2, watch_pb2

SILENCE = object()
_MODULES = {"Cluster": cluster_pb2, "Kv": kv_pb2, "Namespace": namespace_pb2, "Watch": watch_pb2}


@dataclass
class Failure:
    code: str
    reason: str | None = None
    metadata: dict = field(default_factory=dict)

    def abort(self, context):
        code = grpc.StatusCode[self.code]
        if self.reason:
            status = status_pb2.Status(code=code.value[0])
            info = error_details_pb2.ErrorInfo(reason=self.reason, domain="tombolo", metadata=self.metadata)
            status.details.add().Pack(info)
            context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
        context.abort(code, "scripted")


@dataclass
class Received:
    node: int
    request: object
    metadata: dict


class Region:
    """Two nodes; node N leads shard N - 1. `script` has the next replies of each method, and the last one repeats."""

    def __init__(self, name, options=()):
        self.name = name
        self.founding_id = 7
        self.namespace = {"name": "default", "id": 1, "rule": "RULE_LWW"}
        self.script = {}
        self.received = {}
        self._servers = [grpc.server(ThreadPoolExecutor(8), [_Handler(self, node)], options=options) for node in (1, 2)]
        self.addresses = [f"127.0.0.1:{free_ports(1)}" for _ in self._servers]
        for server, address in zip(self._servers, self.addresses, strict=True):
            server.add_insecure_port(address)
            server.start()

    def stop(self, grace=0):
        for server in self._servers:
            server.stop(grace).wait(PATIENCE)

    def reply(self, method):
        if script := self.script.get(method):
            return script.pop(0) if len(script) > 1 else script[0]
        if method == "GetCluster":
            nodes = [{"node_id": node, "client_address": it} for node, it in enumerate(self.addresses, 1)]
            leaders = [{"shard": shard, "leader_node_id": shard + 1, "term": 1} for shard in (0, 1)]
            identity = {"cluster_id": "fake", "region": self.name, "founding_id": self.founding_id}
            return {**identity, "shard_count": 2, "nodes": nodes, "leaders": leaders, "level": 5}
        return {"namespace": self.namespace} if method == "GetNamespace" else {}


class _Handler(grpc.GenericRpcHandler):
    def __init__(self, region, node):
        self._region, self._node = region, node

    def service(self, details):
        service, method = details.method.removeprefix("/tombolo.v1.").rsplit("/", 1)
        if (module := _MODULES.get(service.removesuffix("Service"))) is None:
            return None

        def respond(reply, context):
            if callable(reply):
                reply = reply()
            if reply is SILENCE:
                while context.is_active():
                    time.sleep(0.01)
                reply = {}
            if isinstance(reply, Failure):
                reply.abort(context)
            return getattr(module, "ScanResponse" if method == "Query" else f"{method}Response")(
                **reply
            ).SerializeToString()

        def handle(encoded, context):
            request = getattr(module, f"{method}Request").FromString(encoded)
            received = Received(self._node, request, dict(context.invocation_metadata()))
            self._region.received.setdefault(method, []).append(received)
            reply = self._region.reply(method)
            return (respond(part, context) for part in reply) if is_stream else respond(reply, context)

        is_stream = method in ("Query", "Scan", "Watch")
        return (grpc.unary_stream_rpc_method_handler if is_stream else grpc.unary_unary_rpc_method_handler)(handle)
