"""What forks and gevent mean for gRPC's blocking channels.

A forked child would share the parent's sockets, and inherit the locks of threads that are inside gRPC. So all
connections are closed before a fork, and both processes open new ones. Interrupted calls retry as after any failure.
"""

from __future__ import annotations

import contextvars
import functools
import importlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import TypeVar

import grpc

T = TypeVar("T")

# How long a fork waits for unary calls before it interrupts them.
_GRACE = 0.2
_POLL_INTERVAL = 0.001
# Under gevent, each call in flight needs a thread of its pool, which has ten by default.
_THREADS_MAX = 1000


def has_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def identity() -> tuple[int, bool]:
    """Locks and jobs are unusable once this has changed."""
    return os.getpid(), has_gevent()


def start(work: Callable[[], None]) -> None:
    """Runs work in the background, with the caller's context."""
    run = contextvars.copy_context().run
    if has_gevent():
        # A patched thread that ends in a forked child prints an error.
        importlib.import_module("gevent").spawn(run, work)
    else:
        threading.Thread(target=run, args=(work,), name="tombolo", daemon=True).start()


lock = threading.RLock()
"""Is replaced in a child. It may be older than gevent's patches, so its holder must not switch greenlets."""
_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
_unary_calls: set[object] = set()
# One item for each fork in progress.
_forks: list[None] = []
# A channel that is never used or closed. After the last one, gRPC shuts down in a thread of its own, and a child that
# is forked meanwhile hangs.
_anchor: list[grpc.Channel] = []


@functools.cache
def _cooperate_with_gevent() -> None:
    pool = importlib.import_module("gevent").get_hub().threadpool
    pool.maxsize = max(pool.maxsize, _THREADS_MAX)
    importlib.import_module("grpc.experimental.gevent").init_gevent()


class Connection:
    """A channel that is opened when it is needed."""

    def __init__(self, connect: Callable[[], grpc.Channel]) -> None:
        self._connect = connect
        self.current: grpc.Channel | None = None

    def get(self) -> grpc.Channel:
        if has_gevent():
            _cooperate_with_gevent()
        while True:
            with lock:
                if not _forks:
                    _anchor[:] = _anchor or [self._connect()]
                    channel = self.current = self.current or self._connect()
                    _connections.add(self)
                    return channel
            time.sleep(_POLL_INTERVAL)

    def close(self) -> None:
        with lock:
            channel, self.current = self.current, None
        if channel is not None:
            channel.close()


def delaying_forks(call: Callable[[], T]) -> T:
    _unary_calls.add(call)
    try:
        return call()
    finally:
        _unary_calls.discard(call)


def _wait_for_calls() -> None:
    until = time.monotonic() + _GRACE
    while _unary_calls and time.monotonic() < until:
        time.sleep(_POLL_INTERVAL)


def _before_fork() -> None:
    with lock:
        _forks.append(None)
        connections = list(_connections)
    _wait_for_calls()
    for connection in connections:
        connection.close()
    _wait_for_calls()


def _in_child() -> None:
    global lock
    lock = threading.RLock()
    _unary_calls.clear()
    _forks.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_forks.pop, after_in_child=_in_child)
