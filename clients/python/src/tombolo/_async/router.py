"""Chooses a node of one region for each attempt. Owns the region's channels, and keeps its topology current.

Invariants:
* At most one refresh runs at a time, however many calls fail at once.
* A call to a presumed leader forbids forwarding, so that a wrong guess returns a redirect.
"""

from __future__ import annotations

import copy
import math
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Any

from google.protobuf.empty_pb2 import Empty

from .. import _methods as methods
from .. import _status as status
from .._config import Config, log
from .._proto.cluster_pb2 import GetClusterRequest, GetClusterResponse
from .._topology import Expected, Topology
from ..errors import InvalidArgumentError, TomboloError, UnavailableError
from .io import Channel, Job, Runtime

# The minimum time between two refreshes.
_REFRESH_INTERVAL = 0.1
# The age at which the topology is refreshed although nothing has failed: all known nodes may be replaced later.
_AGE_MAX = 3.0
# After the first reply to a refresh, the wait for other nodes, which may know a newer leader.
_LINGER = 0.02
# gRPC closes a connection if a ping has no answer in time, but on a slow link, the answer queues behind data. After
# such a failure, the node gets the next of these limits for a while.
_PING_TIMEOUTS = (2, 10, 60, 600)
_SLOW_FOR = 300.0


@dataclass(frozen=True)
class Route:
    """Where one attempt goes."""

    address: str
    channel: Channel
    metadata: dict[str, str]
    ping_timeout: int


class Patience:
    """The limit of a call's next attempt. It doubles whenever it has ended one, so that slow calls succeed."""

    def __init__(self, limit: float) -> None:
        self.limit = limit

    def grow(self) -> None:
        self.limit *= 2


class Router:
    def __init__(self, runtime: Runtime, config: Config, seeds: list[str], expected: Expected | None = None) -> None:
        self.runtime = runtime
        self.config = config
        self.topology = Topology(seeds, expected)
        self.generation = 0
        """The number of successful refreshes."""
        self.is_unreachable = False
        """Whether no node has answered the last refresh."""
        self._region = expected.region if expected else None
        # For each slow node, its limit for pings, and until when that holds.
        self._slow: dict[str, tuple[int, float]] = {}
        self._certificates = config.certificates()
        self._refreshed_at = -math.inf
        self._pinged_at: dict[str, float] = {}
        self._seed_regions: set[str] = set()
        self._reset()
        runtime.after_fork(self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._channels: dict[tuple[str, int], Channel] = {}
        self._refresh: Job[TomboloError | None] | None = None
        self.topology.replace_lock()

    def route(
        self, key: bytes | None = None, *, hint: str | None = None, forward: bool = False, reads: Sequence[bytes] = ()
    ) -> Route:
        """To the leader of the key's shard, to a host of the keys in `reads`, or to any node.

        `hint` is the leader that a redirect has named.
        """
        leader = hint if hint and self.topology.is_usable(hint) else None
        if leader is None and key is not None:
            leader = self.topology.leader_of(key)
        # Meanwhile, another node forwards the call.
        is_guess = leader is None and (key is not None or self.topology.has_new_node())
        self.follow_topology(_REFRESH_INTERVAL if is_guess else _AGE_MAX)
        metadata = self.config.metadata()
        if self.topology.founding_id:
            # A connection that was reopened may lead to another region.
            metadata["x-tombolo-founding-id"] = str(self.topology.founding_id)
        if leader and not forward:
            metadata["x-tombolo-no-forward"] = "1"
        address = leader or self.topology.host_of(reads) or self.topology.any_node()
        return self._route_to(address, metadata)

    def call_failed(self, route: Route, error: TomboloError) -> None:
        """Records a failure for which the node or its connection is to blame."""
        self.topology.call_failed(route.address)
        if error.reason is None and re.search("(ping|keepalive).* timeout|connection timed out", error.message.lower()):
            longer = next((it for it in _PING_TIMEOUTS if it > route.ping_timeout), route.ping_timeout)
            self._slow[route.address] = (longer, monotonic() + _SLOW_FOR)

    def _route_to(self, address: str, metadata: dict[str, str]) -> Route:
        longer, until = self._slow.get(address, (0, -math.inf))
        ping_timeout = longer if monotonic() < until else _PING_TIMEOUTS[0]
        with self._lock:
            if self._certificates != self.config.certificates():
                # Calls on the old channels continue.
                self._certificates, self._channels = self.config.certificates(), {}
            if (key := (address, ping_timeout)) not in self._channels:
                self.config.check_private(address)
                options = self.config.channel_options(self._region, ping_timeout)
                self._channels[key] = self.runtime.open(f"dns:///{address}", self.config.credentials(), options)
            return Route(address, self._channels[key], metadata, ping_timeout)

    def follow_topology(self, age_max: float = _AGE_MAX) -> Job[TomboloError | None]:
        """Starts a refresh, unless one runs or is recent. Returns the latest."""
        with self._lock:
            if self._refresh is None or (self._refresh.done() and monotonic() - self._refreshed_at >= age_max):
                self._refreshed_at = monotonic()
                self._refresh = self.runtime.spawn(self._fetch)
            return self._refresh

    async def refresh(self, until: float, generation: int | None = None) -> bool:
        """Refreshes the topology, unless that has happened since `generation`. Returns whether it has ended in time."""
        if generation is not None and generation != self.generation:
            return True
        return await self.runtime.wait([self.follow_topology(_REFRESH_INTERVAL)], until)

    async def reach(self, until: float) -> TomboloError | None:
        """Makes one attempt to fetch the topology, unless it is known. Returns the failure."""
        self.runtime.check_open()
        if self.generation:
            return None
        job = self.follow_topology(_REFRESH_INTERVAL)
        if not await self.runtime.wait([job], until):
            return status.no_answer(", ".join(self.topology.seeds))
        return copy.copy(job.result())

    async def discover(self, until: float) -> None:
        """Fetches the topology unless it is known, and retries until the deadline."""
        backoff, earlier = status.Backoff(), None
        while error := await self.reach(until):
            pause = backoff.next()
            if not isinstance(error, UnavailableError):
                raise error
            if monotonic() + pause >= until:
                # If the deadline has cut this attempt short, the one before knows the cause better.
                raise earlier if earlier and monotonic() >= until else error
            earlier = error
            await self.runtime.sleep(pause)

    async def regions_of_seeds(self) -> set[str]:
        """The regions for which the given endpoints answer. They are asked once, because a silent one is slow."""
        if not self._seed_regions:
            jobs = [self.runtime.spawn(self._cluster_at, seed) for seed in self.topology.seeds]
            until = monotonic() + 2 * self.config.connect_timeout
            replies = [job.result() for job in jobs if await self.runtime.wait([job], until) and not job.exception()]
            self._seed_regions = {f"{reply.region} of {reply.cluster_id}" for reply in replies}
        return self._seed_regions

    async def _fetch(self) -> TomboloError | None:
        """Asks all known nodes at once. One reply is enough; later ones are merged in the background."""
        pending = {self.runtime.spawn(self._ask, address): address for address in self.topology.known_nodes()}
        until, failures, has_reply = monotonic() + 2 * self.config.connect_timeout + 1, [], False
        while pending and await self.runtime.wait(pending, until):
            for job in [job for job in pending if job.done()]:
                address, error = pending.pop(job), job.result()
                if error:
                    failures.append(status.prefixed(address, error))
                elif not has_reply:
                    has_reply, until = True, monotonic() + _LINGER
        self.is_unreachable = not has_reply
        if not has_reply:
            return status.combined(failures + [status.no_answer(address) for address in pending.values()])
        for job, address in pending.items():
            if not job.done():
                self.topology.note_late(address)
        self.generation += 1
        return None

    async def _ask(self, address: str) -> TomboloError | None:
        try:
            self.topology.merge(address, await self._cluster_at(address))
        except TomboloError as error:
            log.debug("no topology from %s: %s", address, error)
            self.topology.refreshed(address, has_answered=False)
            return _explained(error, has_tls=bool(self._certificates))
        self.topology.refreshed(address, has_answered=True)
        return None

    async def _cluster_at(self, address: str) -> GetClusterResponse:
        timeout = 2 * self.config.connect_timeout
        route = self._route_to(address, self.config.metadata())
        return await route.channel.unary(methods.GET_CLUSTER, GetClusterRequest(), route.metadata, timeout)

    async def answers(self, route: Route, timeout: float) -> bool:
        """Pings a node. A failed ping counts as an answer: a node that shuts down still completes its calls."""
        try:
            await route.channel.unary(methods.PING, Empty(), {"tombolo-ping": "1"}, timeout)
        except TomboloError as error:
            if error.code in ("DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"):
                return False
        self._pinged_at[route.address] = monotonic()
        return True

    async def attend(self, job: Job[Any], route: Route, patience: Patience, until: float) -> bool:
        """Waits for an attempt as long as its node answers pings. Returns whether the attempt has ended."""
        interval = patience.limit / 4
        while not await self.runtime.wait([job], min(until, monotonic() + interval)):
            if monotonic() >= until:
                return False
            if monotonic() - self._pinged_at.get(route.address, -math.inf) < interval:
                continue
            ping = self.runtime.spawn(self.answers, route, patience.limit - interval)
            await self.runtime.wait([job, ping], until)
            if not job.done() and ping.done() and not ping.result():
                patience.grow()
                return False
        return True


def _explained(error: TomboloError, has_tls: bool) -> TomboloError:
    """Names the likely cause of a failure that the transport reports."""
    if error.reason is not None:
        return error
    if error.code == "UNIMPLEMENTED":
        return InvalidArgumentError("this is a gRPC server, but not a Tombolo node")
    if error.code == "DEADLINE_EXCEEDED":
        return UnavailableError("no reply in time")
    text = error.message.lower()
    if error.code == "UNAVAILABLE" and "connection refused" in text:
        return UnavailableError("connection refused")
    if error.code == "UNAVAILABLE" and ("closed" in text or "reset" in text or "frame" in text) and not has_tls:
        return UnavailableError(f"{error.message}; if the node requires TLS, pass `tls`")
    return error
