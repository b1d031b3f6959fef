"""What forks and gevent mean for the blocking client.

A fork changes nothing in the parent. The child never uses the connections, locks and jobs that it has inherited.
"""

from __future__ import annotations

import contextvars
import importlib
import os
import sys
import threading
from collections.abc import Callable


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


def _in_child() -> None:
    global lock
    lock = threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)
