# Generated from _async/holder.py by generate.py. Do not edit.
"""A client of one region sends a namespace's keys only after the region has confirmed that it holds the namespace.

It asks with a wait for no other region, which has no key, and needs neither a leader nor a further grant.
"""

from __future__ import annotations

from time import monotonic

from .._methods import AWAIT_REPLICATION
from .._proto.kv_pb2 import AwaitReplicationRequest
from ..errors import TomboloError
from .calls import Trip, call
from .io import Event
from .router import Router


class HolderTrip(Trip):
    def __init__(self, router: Router, namespace: str, timeout: float) -> None:
        super().__init__(router, timeout)
        self._namespace = namespace

    def router(self, until: float) -> Router:
        router = super().router(until)
        if self._namespace not in router.held:
            self._confirm(until)
        return router

    def _confirm(self, until: float) -> None:
        """Concurrent calls share a confirmation, but each gets its own error."""
        asking = self._router.asking_for
        answered = Event()
        running = asking.setdefault(self._namespace, answered)
        try:
            if running is not answered:
                running.wait(max(until - monotonic(), 0) / 2)
            if self._namespace not in self._router.held:
                self._ask(until)
        finally:
            if running is answered:
                asking.pop(self._namespace, None)
                answered.set()

    def _ask(self, until: float) -> None:
        request = AwaitReplicationRequest(namespace=self._namespace)
        try:
            call(_QuestionTrip(self._router, until - monotonic()), AWAIT_REPLICATION, request)
        except TomboloError as error:
            if error.reason != "REGION_SEEDING":
                raise
        self._router.held.add(self._namespace)

    def leaves(self, error: TomboloError, until: float) -> bool:
        if error.reason in ("NOT_HOLDER", "NAMESPACE_NOT_FOUND"):
            self._router.held.discard(self._namespace)
        return False


class _QuestionTrip(Trip):
    def leaves(self, error: TomboloError, until: float) -> bool:
        # It needs no retry: only a holder seeds, and its other shards may serve already.
        if error.reason == "REGION_SEEDING":
            raise error
        return False
