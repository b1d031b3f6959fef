# Generated from _async/regions.py by generate.py. Do not edit.
"""The regions of a client that has several: which are down, and the policies that they have returned.

Invariants:
* A region that is down is used only if no other can serve a call. It is probed in the background.
* A policy is not replaced by an older version from a region that lags.
* A policy is read again from the region that it came from. A failover has no version, so the client would otherwise
  return to a former home that has not heard of it.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from time import monotonic

from .. import _methods as methods
from .. import _status as status
from .._admin import NamespaceInfo, namespace_info
from .._config import Config, Endpoints
from .._proto.namespace_pb2 import GetNamespaceRequest
from .._topology import Expected
from ..errors import DeadlineExceededError, InvalidArgumentError, NotFoundError, TomboloError, UnavailableError
from .calls import Trip, call
from .detour import Detour
from .io import Job, Runtime
from .router import Router

_PROBE_INTERVAL = 2.0
# After the first region has answered, the wait for errors of the others.
_CONNECT_LINGER = 0.1
# The age at which a policy is read again in the background, and at which calls wait for that.
_REFRESH_AFTER, _AGE_MAX = 3.0, 10.0
# How long a region may be silent before the next one is asked for a policy, too.
_ASK_NEXT_AFTER = 0.25
# The longest wait for a policy if there is something else to go by: an old one, or a refusal.
_WAIT_MAX = 1.0
# How long a region that could not serve a namespace is the last resort for it.
_AVOID_FOR = 5.0


def read_namespace(router: Router, name: str, timeout: float) -> NamespaceInfo:
    reply = call(Trip(router, timeout), methods.GET_NAMESPACE, GetNamespaceRequest(name=name))
    return namespace_info(reply.namespace)


def optional_until(until: float) -> float:
    """The end of a wait for a policy that the call can do without."""
    return monotonic() + min(_WAIT_MAX, (until - monotonic()) / 3)


@dataclass(frozen=True)
class _Known:
    policy: NamespaceInfo
    source: str
    read_at: float


@dataclass(frozen=True)
class _Reading:
    job: Job[NamespaceInfo]
    first: str | None
    until: float


class Regions:
    def __init__(self, runtime: Runtime, config: Config, endpoints: Mapping[str, Endpoints]) -> None:
        if not endpoints or not all(endpoints):
            raise InvalidArgumentError("`regions` needs at least one region, each with a name")
        cluster: dict[str, str] = {}
        self.routers = {
            name: Router(runtime, config, config.seeds(seeds), Expected(name, cluster))
            for name, seeds in endpoints.items()
        }
        self.names = list(self.routers)
        """In the order of preference."""
        self._runtime = runtime
        self._is_connected = False
        # For each region that is down, the time of its next probe.
        self._probe_at: dict[str, float] = {}
        self._avoid_until: dict[tuple[str, str], float] = {}
        self._known: dict[str, _Known] = {}
        self._detours: dict[str, Detour] = {}
        self._reset()
        runtime.after_fork(self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._reading: dict[str, _Reading] = {}
        for detour in self._detours.values():
            detour.reset()

    def detour(self, namespace: str) -> Detour | None:
        found = self._detours.get(namespace)
        return None if found is None or found.has_ended else found

    def begin_detour_write(self, namespace: str, region: str) -> Detour:
        """Begins a write in a region other than the first holder. `Detour.end_write` must follow."""
        with self._lock:
            detour = self._detours.get(namespace)
            if detour is None or detour.region != region or not detour.begin_write():
                detour = self._detours[namespace] = Detour(region, self.routers[region], namespace)
                detour.begin_write()
            return detour

    def connect(self, until: float) -> None:
        """Waits until one region has answered. Raises if an endpoint belongs to another region than its name says."""
        self._runtime.check_open()
        if self._is_connected:
            return
        pending = {self._runtime.spawn(self._discover, name, until) for name in self.names}
        limit, failures, has_reply = until + 1, [], False
        while pending and self._runtime.wait(pending, limit):
            for job in [job for job in pending if job.done()]:
                pending.remove(job)
                if isinstance(error := job.result(), InvalidArgumentError):
                    raise error
                if error:
                    failures.append(error)
                elif not has_reply:
                    has_reply, limit = True, monotonic() + _CONNECT_LINGER
        if not has_reply:
            raise status.combined(failures or [status.deadline_exceeded()])
        self._is_connected = True

    def _discover(self, name: str, until: float) -> TomboloError | None:
        try:
            self.routers[name].discover(until)
        except TomboloError as error:
            self.mark_down(name)
            return status.prefixed(f"region `{name}`", error)
        self._probe_at.pop(name, None)
        return None

    def mark_down(self, region: str) -> None:
        self._probe_at.setdefault(region, monotonic() + _PROBE_INTERVAL)

    def is_down(self, region: str) -> bool:
        return region in self._probe_at

    def avoid(self, namespace: str, region: str) -> None:
        self._avoid_until[namespace, region] = monotonic() + _AVOID_FOR

    def is_avoided(self, namespace: str, region: str) -> bool:
        return monotonic() < self._avoid_until.get((namespace, region), 0)

    def probe(self, namespace: str) -> None:
        """Starts the probes that are due."""
        with self._lock:
            for region, at in self._probe_at.copy().items():
                if at <= monotonic():
                    self._probe_at[region] = monotonic() + _PROBE_INTERVAL
                    self._runtime.spawn(self._probe, region, namespace)

    def _probe(self, region: str, namespace: str) -> None:
        # Unlike the topology, a namespace cannot be read without a quorum.
        read_namespace(self.routers[region], namespace, _PROBE_INTERVAL)
        self._probe_at.pop(region, None)

    def policy(self, namespace: str, until: float) -> NamespaceInfo:
        """The policy of a namespace, from the cache if that is recent."""
        self.connect(until)
        known = self._known.get(namespace)
        if known is None:
            return self.refresh(namespace, until)
        age = monotonic() - known.read_at
        if age >= _AGE_MAX:
            try:
                return self.refresh(namespace, optional_until(until))
            except UnavailableError:
                pass
        elif age >= _REFRESH_AFTER:
            self._start_reading(namespace, None, monotonic() + _REFRESH_AFTER)
        return known.policy

    def refresh(self, namespace: str, until: float, first: str | None = None) -> NamespaceInfo:
        """Reads a policy, or joins a read that runs. Asks the region `first` before the others."""
        self.connect(until)
        while monotonic() < until:
            reading = self._start_reading(namespace, first, until)
            if not self._runtime.wait([reading.job], until):
                break
            error = reading.job.exception()
            if error is None and first in (None, reading.first):
                return reading.job.result()
            # Another call's read may have had less time than this one.
            if error and not (isinstance(error, UnavailableError) and reading.until < until):
                raise copy.copy(error)
        raise _not_read(namespace)

    def _start_reading(self, namespace: str, first: str | None, until: float) -> _Reading:
        with self._lock:
            if namespace not in self._reading:
                known = self._known.get(namespace)
                first = first or (known.source if known else None)
                self._reading[namespace] = _Reading(
                    self._runtime.spawn(self._read, namespace, first, until), first, until
                )
            return self._reading[namespace]

    def _read(self, namespace: str, first: str | None, until: float) -> NamespaceInfo:
        try:
            policy, source = self._first_reply(namespace, first, until)
            old = self._known.get(namespace)
            if old and (policy.id, policy.policy_version) < (old.policy.id, old.policy.policy_version):
                policy, source = old.policy, old.source
            self._known[namespace] = _Known(policy, source, monotonic())
            return policy
        except NotFoundError:
            self._known.pop(namespace, None)
            raise
        finally:
            with self._lock:
                self._reading.pop(namespace, None)

    def _first_reply(self, namespace: str, first: str | None, until: float) -> tuple[NamespaceInfo, str]:
        """A region that refuses may only lag, so the others are asked, too."""
        waiting = sorted(self.names, key=lambda it: (self.is_down(it), self.is_avoided(namespace, it), it != first))
        pending: dict[Job[NamespaceInfo], str] = {}
        failure: TomboloError | None = None
        while (waiting or pending) and monotonic() < until:
            if waiting:
                region = waiting.pop(0)
                pending[self._runtime.spawn(read_namespace, self.routers[region], namespace, until - monotonic())] = (
                    region
                )
            self._runtime.wait(pending, min(until, monotonic() + _ASK_NEXT_AFTER))
            for job in [job for job in pending if job.done()]:
                region = pending.pop(job)
                try:
                    return job.result(), region
                except TomboloError as error:
                    if not isinstance(error, UnavailableError):
                        until = min(until, monotonic() + min(_WAIT_MAX, (until - monotonic()) / 2))
                    if failure is None or isinstance(failure, UnavailableError):
                        failure = status.prefixed(f"region `{region}`", error)
        raise failure or _not_read(namespace)


def _not_read(namespace: str) -> TomboloError:
    return DeadlineExceededError(f"deadline exceeded; no region has returned the policy of namespace `{namespace}`")
