# Generated from _async/router.py by generate.py. Do not edit.
"""Chooses a node of one region for each attempt. Owns the region's channels, and keeps its topology current.

Invariants:
* At most one refresh runs at a time, however many calls fail at once. One on doubtful connections does not count.
* A call to a presumed leader forbids forwarding, so that a wrong guess returns a redirect.
"""

from __future__ import annotations

import copy
import math
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from time import monotonic

from .. import _methods as methods
from .. import _status as status
from .._config import Config, log
from .._patience import Patience
from .._proto.cluster_pb2 import GetClusterRequest, GetClusterResponse
from .._topology import Expected, Topology
from ..errors import InvalidArgumentError, TomboloError, UnavailableError
from .channel import Channel
from .io import Event, Job, Runtime

# The minimum time between two refreshes.
_REFRESH_INTERVAL = 0.1
# The age at which the topology is refreshed although nothing has failed: all known nodes may be replaced later.
_AGE_MAX = 3.0
# After the first reply to a refresh, the wait for other nodes, which may know a newer leader.
_LINGER = 0.02
# How much longer the topology may take while it waits behind other data.
_TRANSFER_MAX = 60.0


@dataclass(frozen=True)
class Route:
    """Where one attempt goes."""

    address: str
    channel: Channel
    metadata: dict[str, str]


class Router:
    def __init__(self, runtime: Runtime, config: Config, seeds: list[str], expected: Expected | None = None) -> None:
        self.runtime = runtime
        self.config = config
        self.topology = Topology(seeds, expected)
        self.generation = 0
        """The number of successful refreshes."""
        self.is_unreachable = False
        """Whether no node has answered the last refresh."""
        self.held: set[str] = set()
        """The namespaces of which the region has confirmed that it holds them."""
        self._region = expected.region if expected else None
        self._certificates = config.certificates()
        self._refreshed_at = -math.inf
        self._seed_regions: set[str] = set()
        self._reset()
        runtime.after_fork(self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._channels: dict[str, Channel] = {}
        self._refresh: Job[TomboloError | None] | None = None
        self.asking_for: dict[str, Event] = {}
        """By namespace: it is set when the region has said whether it is a holder."""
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

    def _route_to(self, address: str, metadata: dict[str, str]) -> Route:
        with self._lock:
            if self._certificates != self.config.certificates():
                # Calls on the old channels continue.
                self._certificates, self._channels = self.config.certificates(), {}
            if address not in self._channels:
                self.config.check_private(address)
                self._channels[address] = Channel(self.runtime, self.config, address, self._region)
            return Route(address, self._channels[address], metadata)

    def follow_topology(self, age_max: float = _AGE_MAX) -> Job[TomboloError | None]:
        """Starts a refresh, unless one runs or is recent. Returns the latest."""
        with self._lock:
            is_due = monotonic() - self._refreshed_at >= age_max
            if self._refresh is None or (
                is_due and (self._refresh.done() or self.runtime.doubt.includes(self._refreshed_at))
            ):
                self._refreshed_at = monotonic()
                self._refresh = self.runtime.spawn(self._fetch)
            return self._refresh

    def refresh(self, until: float, generation: int | None = None) -> bool:
        """Refreshes the topology, unless that has happened since `generation`. Returns whether it has ended in time."""
        if generation is not None and generation != self.generation:
            return True
        return self.runtime.wait([self.follow_topology(_REFRESH_INTERVAL)], until)

    def reach(self, until: float) -> TomboloError | None:
        """Makes one attempt to fetch the topology, unless it is known. Returns the failure."""
        self.runtime.check_open()
        if self.generation:
            return None
        job = self.follow_topology(_REFRESH_INTERVAL)
        if not self.runtime.wait([job], until):
            return status.no_answer(", ".join(self.topology.seeds))
        return copy.copy(job.result())

    def discover(self, until: float) -> None:
        """Fetches the topology unless it is known, and retries until the deadline."""
        backoff, earlier = status.Backoff(), None
        while error := self.reach(until):
            pause = backoff.next()
            if not isinstance(error, UnavailableError):
                raise error
            if monotonic() + pause >= until:
                # If the deadline has cut this attempt short, the one before knows the cause better.
                raise earlier if earlier and monotonic() >= until else error
            earlier = error
            self.runtime.sleep(pause)

    def regions_of_seeds(self) -> set[str]:
        """The regions for which the given endpoints answer. They are asked once, because a silent one is slow."""
        if not self._seed_regions:
            jobs = [self.runtime.spawn(self._cluster_at, seed) for seed in self.topology.seeds]
            until = monotonic() + 2 * self.config.connect_timeout
            replies = [job.result() for job in jobs if self.runtime.wait([job], until) and not job.exception()]
            self._seed_regions = {f"{reply.region} of {reply.cluster_id}" for reply in replies}
        return self._seed_regions

    def _fetch(self) -> TomboloError | None:
        """Asks all known nodes at once. One reply is enough; later ones are merged in the background."""
        pending = {self.runtime.spawn(self._ask, address): address for address in self.topology.known_nodes()}
        until, failures, has_reply = monotonic() + 2 * self.config.connect_timeout + 1, [], False
        generation = self.generation
        while pending and self.runtime.wait(pending, until):
            for job in [job for job in pending if job.done()]:
                address, error = pending.pop(job), job.result()
                if error:
                    failures.append(status.prefixed(address, error))
                elif not has_reply:
                    has_reply, until = True, monotonic() + _LINGER
        # A later refresh may have succeeded on new connections.
        if has_reply or generation == self.generation:
            self.is_unreachable = not has_reply
        if not has_reply:
            return status.combined(failures + [status.no_answer(address) for address in pending.values()])
        for job, address in pending.items():
            if not job.done():
                self.topology.note_late(address)
        self.generation += 1
        return None

    def _ask(self, address: str) -> TomboloError | None:
        asked_at = monotonic()
        try:
            self.topology.merge(address, self._cluster_at(address))
        except TomboloError as error:
            log.debug("no topology from %s: %s", address, error)
            self.topology.refreshed(address, asked_at, has_answered=False)
            return _explained(error, has_tls=bool(self._certificates))
        self.topology.refreshed(address, asked_at, has_answered=True)
        return None

    def _cluster_at(self, address: str) -> GetClusterResponse:
        timeout = 2 * self.config.connect_timeout
        patience, until = Patience.within(timeout, timeout), monotonic() + timeout + _TRANSFER_MAX
        while True:
            route = self._route_to(address, self.config.metadata())
            try:
                return route.channel.unary(methods.GET_CLUSTER, GetClusterRequest(), route.metadata, patience, until)
            except TomboloError as error:
                if not self.config.has_new_token(error, route.metadata):
                    raise


def _explained(error: TomboloError, has_tls: bool) -> TomboloError:
    """Names the likely cause of a failure that the transport reports."""
    if error.reason is not None:
        return error
    if error.code == "UNIMPLEMENTED" and "HTTP status" not in error.message:
        return InvalidArgumentError("this is a gRPC server, but not a Tombolo node")
    if error.code == "DEADLINE_EXCEEDED" or error.message.endswith(" in time"):
        return UnavailableError("no reply in time")
    text = error.message.lower()
    if error.code == "UNAVAILABLE" and "connection refused" in text:
        return UnavailableError("connection refused")
    if error.code == "UNAVAILABLE" and ("closed" in text or "reset" in text or "frame" in text) and not has_tls:
        return UnavailableError(f"{error.message}; if the node requires TLS, pass `tls`")
    return error
