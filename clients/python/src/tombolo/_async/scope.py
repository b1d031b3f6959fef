"""What the calls on one namespace share: the regions, the session and the defaults."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from time import monotonic
from typing import Protocol, cast

from google.protobuf.message import Message

from .. import _encode as encode
from .. import _methods as methods
from .. import _placement as placement
from .. import _status as status
from .._admin import NamespaceInfo
from .._methods import Method, Reply
from .._placement import Need, Purpose
from .._proto import conflict_pb2, kv_pb2, namespace_pb2, types_pb2
from .._session import Session
from .._types import Consistency, Duration, RequestId, RequestIdInDoubt
from ..errors import InvalidArgumentError, OutcomeUnknownError, ReplicationPendingError, TomboloError
from .calls import Trip, call
from .failover import FailoverTrip
from .holder import HolderTrip
from .regions import Regions, read_namespace
from .router import Router

_KeyWrite = kv_pb2.PutRequest | kv_pb2.DeleteRequest | kv_pb2.MutateRequest | kv_pb2.CommitRequest
_Settlement = conflict_pb2.RestoreConflictRequest | conflict_pb2.ResolveConflictRequest
_CatalogChange = (
    namespace_pb2.CreateNamespaceRequest
    | namespace_pb2.UpdateNamespaceRequest
    | namespace_pb2.FailOverRequest
    | namespace_pb2.ReclaimRightsRequest
)


class _HasToken(Protocol):
    session_token: bytes


@dataclass(frozen=True)
class Read:
    """The settings of one read, which may need several calls."""

    level: types_pb2.ReadConsistency
    token: bytes
    timeout: float

    @property
    def needs_leader(self) -> bool:
        return self.level.WhichOneof("level") in ("linearizable", "global")

    @property
    def may_wait(self) -> bool:
        """Whether the server waits until it has what the session has seen, or what the home has."""
        level = self.level.WhichOneof("level")
        return level == "global" or (bool(self.token) and level != "local")

    def purpose(self, key: bytes) -> Purpose:
        return Purpose(Need.LATEST, key) if self.needs_leader else Purpose(Need.READ)


@dataclass(frozen=True)
class Scope:
    router: Router
    """With several regions, that of the first."""
    regions: Regions | None
    request_ids: encode.RequestIds
    namespace: str
    default_timeout: float
    consistency: Consistency | None = None
    session: Session | None = None

    @property
    def has_connected(self) -> bool:
        """Whether a node has ever answered."""
        return any(it.generation for it in (self.regions.routers.values() if self.regions else [self.router]))

    def timeout(self, given: Duration | None = None) -> float:
        return self.default_timeout if given is None else encode.timeout(given)

    def trip(self, purpose: Purpose, timeout: Duration | None = None, *, has_keys: bool = True) -> Trip:
        if self.regions is not None:
            return FailoverTrip(self.regions, self.namespace, purpose, self.timeout(timeout))
        if has_keys:
            return HolderTrip(self.router, self.namespace, self.timeout(timeout))
        return Trip(self.router, self.timeout(timeout))

    async def info(self) -> NamespaceInfo:
        if self.regions is None:
            return await read_namespace(self.router, self.namespace, self.timeout())
        return await self.regions.refresh(self.namespace, monotonic() + self.timeout())

    async def shard_count(self) -> int:
        if self.regions is None:
            await self.router.discover(monotonic() + self.timeout())
            return self.router.topology.shard_count
        await self.regions.connect(monotonic() + self.timeout())
        return max(router.topology.shard_count for router in self.regions.routers.values())

    async def leaders(self, keys: list[bytes], timeout: float) -> list[object]:
        """For each key, the region that is asked first for its latest value, and its leader there."""
        if self.regions is None:
            await self.router.discover(monotonic() + timeout)
            return [self.router.topology.leader_of(key) for key in keys]
        policy, names = await self.regions.policy(self.namespace, monotonic() + timeout), self.regions.names
        firsts = [(placement.candidates(policy, names, Purpose(Need.LATEST, key)) or names)[0] for key in keys]
        routers = self.regions.routers
        return [(first, routers[first].topology.leader_of(key)) for first, key in zip(firsts, keys, strict=True)]

    async def hosts(self, keys: list[bytes], timeout: float) -> list[object]:
        """For each key, a host in the region that is asked first for any value."""
        if self.regions is None:
            await self.router.discover(monotonic() + timeout)
            return list(self.router.topology.hosts_of(keys))
        policy, names = await self.regions.policy(self.namespace, monotonic() + timeout), self.regions.names
        first = (placement.candidates(policy, names, Purpose(Need.READ)) or names)[0]
        return list(self.regions.routers[first].topology.hosts_of(keys))

    def read_token(self) -> bytes:
        return self.session._read_token() if self.session else b""

    def plan_read(self, *, consistency: Consistency | None = None, timeout: Duration | None = None) -> Read:
        level = self.consistency if consistency is None else consistency
        if level is None:
            level = "linearizable"
        return Read(encode.consistency(level), self.read_token(), self.timeout(timeout))

    async def read(
        self, read: Read, method: Method[Reply], request: kv_pb2.GetRequest | kv_pb2.BatchGetRequest, key: bytes
    ) -> Reply:
        request.namespace, request.session_token = self.namespace, read.token
        request.consistency.CopyFrom(read.level)
        trip = self.trip(read.purpose(key), read.timeout)
        # A batch may span shards: its node forwards the keys that it does not lead.
        forward = isinstance(request, kv_pb2.BatchGetRequest)
        try:
            target = key if read.needs_leader else None
            reply = await call(trip, method, request, key=target, forward=forward, may_wait=read.may_wait)
        except TomboloError as error:
            await self.observe_error(read.token, error)
            raise
        self.observe(read.token, reply)
        return reply

    async def write(
        self,
        method: Method[Reply],
        request: _KeyWrite,
        key: bytes,
        *,
        ack_regions: int = 0,
        request_id: RequestId | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Reply:
        if idempotency_key is not None:
            if request_id is not None:
                raise InvalidArgumentError("pass either `request_id` or `idempotency_key`, not both")
            request_id = encode.request_id(self.namespace, key, idempotency_key)
        token = self.session.token if self.session else b""
        request.namespace, request.session_token = self.namespace, token
        request.ack_regions = encode.integer(ack_regions, "ack_regions")
        is_conditional = isinstance(request, kv_pb2.CommitRequest) and bool(request.checks)
        trip = self.trip(Purpose(Need.CONDITIONAL_WRITE if is_conditional else Need.WRITE, key), timeout)
        try:
            reply = await self.once(trip, method, request, request_id, key=key, may_wait=ack_regions > 0)
        except TomboloError as error:
            await self.observe_error(token, error)
            raise
        self.observe(token, reply)
        return reply

    async def once(
        self,
        trip: Trip,
        method: Method[Reply],
        request: _KeyWrite | _Settlement | _CatalogChange,
        request_id: RequestId | None,
        *,
        key: bytes | None = None,
        may_wait: bool = False,
    ) -> Reply:
        """Sends a request with a request id."""
        trip.has_given_id = request_id is not None
        request_id = request_id or self.request_ids.next()
        trip.request_id = request_id
        request.request_id.client, request.request_id.number = request_id
        trip.may_have_applied |= isinstance(request_id, RequestIdInDoubt)
        try:
            return await call(trip, method, request, key=key, may_wait=may_wait)
        except OutcomeUnknownError as error:
            if isinstance(request_id, RequestIdInDoubt) and request_id.repeat_in_region:
                error.metadata["repeat_in_region"] = request_id.repeat_in_region
            error.request_id = in_doubt = RequestIdInDoubt(*request_id)
            in_doubt.repeat_in_region = error.metadata.get("repeat_in_region")
            raise

    def observe(self, sent: bytes, reply: Message) -> None:
        if self.session:
            self.session._observe(sent, cast(_HasToken, reply).session_token)

    async def observe_error(self, sent: bytes, error: TomboloError) -> None:
        """Adds a write that only lacks confirmations to the session, and removes writes that were lost."""
        if self.session is None:
            return
        token = status.session_token(error)
        if isinstance(error, ReplicationPendingError):
            self.session._observe(b"", token or b"")
        elif error.reason == "SEEN_WRITES_LOST":
            with contextlib.suppress(TomboloError):
                if token is None:  # It was too large for the error.
                    token = await self.trim(sent, [], min(self.timeout(), 1.0))
                self.session._replace(sent, token)

    async def trim(self, token: bytes, forget: list[int], timeout: float) -> bytes:
        """The token without writes that were lost with a region, and without the namespaces with these ids."""
        request = kv_pb2.JoinSessionsRequest(session_tokens=[token], forget_namespace_ids=forget)
        trip = self.trip(Purpose(Need.READ), timeout, has_keys=False)
        return (await call(trip, methods.JOIN_SESSIONS, request)).session_token
