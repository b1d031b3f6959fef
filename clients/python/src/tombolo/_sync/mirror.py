# Generated from _async/mirror.py by generate.py. Do not edit.
"""A local copy of a prefix, which a job keeps current. `_copy.py` says what each event does."""

from __future__ import annotations

import math
import os
from dataclasses import replace
from time import monotonic
from typing import Any

from .. import _encode as encode
from .. import _events as events
from .. import _process as process
from .._config import log
from .._copy import Copy
from .._proto import watch_pb2
from .._types import Data, Duration, parse_json
from ..errors import ClosedError, DeadlineExceededError, InvalidArgumentError, TypeMismatchError, UnavailableError
from .io import Event
from .reads import await_session
from .scope import Scope
from .watch import Watch

# How often waits look for expired values, forks and closed clients.
_TICK = 1.0


def _check_rule(scope: Scope) -> None:
    if (rule := (scope.info()).rule) != "lww":
        message = f"a mirror needs the rule `lww`, but namespace `{scope.namespace}` has `{rule}`; use `watch`"
        raise TypeMismatchError(message, reason="TYPE_MISMATCH")


class _Follower:
    """Updates a copy in one process."""

    def __init__(self, scope: Scope, copy: Copy) -> None:
        self._scope, self._copy = scope, copy
        self._watch: Watch | None = None
        self.process = os.getpid()
        self.error: Exception | None = None
        """Why it has ended."""
        self._advanced_at = monotonic()
        self.news = Event()
        """Is replaced whenever it is set. Take it before looking at the copy."""
        scope.router.runtime.check_open()
        scope.router.runtime.spawn(self._run)

    def is_loading(self) -> bool:
        """Whether the copy lacks its first snapshot, which still advances. Raises if the follower has ended."""
        if self.error:
            # Otherwise the traceback would grow with every read.
            raise self.error.with_traceback(None)
        return not self._copy.is_complete and monotonic() < self._advanced_at + self._scope.timeout()

    def load(self) -> bool:
        """Waits while the copy is loading. Returns whether it is complete."""
        news = self.news
        while self.is_loading():
            news.wait(min(self._advanced_at + self._scope.timeout() - monotonic(), _TICK))
            news = self.news
        return self._copy.is_complete

    def close(self) -> None:
        self.error = self.error or ClosedError("the mirror is closed")
        if self._watch:
            self._watch.close()

    def _announce(self) -> None:
        news, self.news = self.news, Event()
        news.set()

    def _run(self) -> None:
        try:
            while not self.error:
                try:
                    self._resume()
                except UnavailableError as error:
                    log.warning("the mirror of namespace %s reaches no node: %s", self._copy.namespace, error)
                    self._scope.router.runtime.sleep(_TICK)
        except Exception as error:
            self.error = self.error or error
        finally:
            # Under gevent, the job also ends in a forked child, whose mirror goes on.
            if self.process == os.getpid():
                self.close()
                self._announce()

    def _resume(self) -> None:
        try:
            self._follow()
        except InvalidArgumentError as error:
            # The cluster was restored, or the namespace was created again.
            if error.reason not in ("RESUME_TOKEN_INVALID", "RESUME_TOKEN_MISMATCH"):
                raise
            log.warning("the mirror of namespace %s takes a new snapshot: %s", self._copy.namespace, error)
            _check_rule(self._scope)
            self._copy.start_over()

    def _follow(self) -> None:
        copy = self._copy
        request = watch_pb2.WatchRequest(namespace=copy.namespace, prefix=copy.prefix, continue_at_splits=True)
        request.checkpoint_interval.FromSeconds(10)
        if copy.token:
            request.resume_token = copy.token
        else:
            request.snapshot.SetInParent()
            request.linearizable = True
        self._watch = watch = Watch(self._scope, request, checkpoints=True, give_up_after=math.inf)
        uncovered: list[events.Event] = []
        while not self.error:
            event = watch.poll(_TICK)
            if isinstance(event, events.Checkpoint):
                # The stream was interrupted if there are any, and repeats them.
                uncovered = []
            elif event is not None:
                uncovered.append(event)
                self._advanced_at = monotonic()
            if watch.token != copy.token:
                copy.apply(uncovered, watch.token)
                uncovered = []
            elif uncovered and event is not None:
                continue
            copy.notice_expiry()
            self._announce()


class Mirror:
    """A local copy of the keys with a prefix. It follows in the background, until it or its client is closed.

    Reads are local, and return the last known values during an outage. If the mirror has ended, for example because
    its namespace was deleted, they raise that error.
    """

    def __init__(self, scope: Scope, copy: Copy, follower: _Follower) -> None:
        self._scope, self._copy, self._follower = scope, copy, follower

    def __enter__(self) -> Mirror:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def get(self, key: Data) -> bytes | None:
        """The value, or `None` if the key is absent. The key includes the prefix."""
        if not (name := encode.data(key)).startswith(self._copy.prefix):
            raise InvalidArgumentError(f"key {name!r} does not begin with the mirror's prefix {self._copy.prefix!r}")
        self._following()
        return self._copy.get(name)

    def get_json(self, key: Data, default: Any = None) -> Any:
        """Like `get`, for a value in JSON. Returns `default` if the key is absent."""
        text = self.get(key)
        return default if text is None else parse_json(text)

    def to_dict(self) -> dict[bytes, bytes]:
        """All keys and values that the mirror has now, in byte order."""
        self._following()
        return self._copy.to_dict()

    @property
    def version(self) -> int:
        """Grows when a key is written, is deleted or expires. It has a meaning only for this object."""
        self._following()
        return self._copy.version

    def wait_changed(self, version: int, timeout: Duration | None = None) -> bool:
        """Waits until the mirror is newer than `version`. Returns false if it is not in time."""
        encode.integer(version, "version", bits=63)
        until = math.inf if timeout is None else monotonic() + encode.seconds(timeout, "timeout")
        while True:
            news = self._following().news
            if self._copy.version > version:
                return True
            if monotonic() >= until:
                return False
            news.wait(min(until - monotonic(), _TICK))

    def save(self) -> str:
        """The values and their position in the feed, as text for `mirror(saved=...)`. Also works after the end."""
        return self._copy.save()

    def close(self) -> None:
        """Stops following. Reads and waits then raise `ClosedError`."""
        self._follower.close()

    def _following(self) -> _Follower:
        """Raises if the mirror has ended. In a forked child, whose values may be hours old, it first renews them."""
        with process.lock:
            if self._follower.process != os.getpid() and not self._follower.error:
                self._copy.is_complete = False
                self._copy.start_over()
                self._follower = _Follower(self._scope, self._copy)
        # Only the blocking client gets here with an incomplete copy: the other refuses to work after a fork.
        if self._follower.is_loading():
            _ = self._follower.load()
        return self._follower


def open_mirror(scope: Scope, prefix: bytes, saved: str | None) -> Mirror:
    copy = Copy(scope.namespace, prefix)
    if saved is None:
        _check_rule(scope)
        await_session(scope, prefix)
    else:
        copy.load(saved)
    # A later snapshot follows a restore, which may have lost what the session has seen.
    scope = replace(scope, session=None)
    follower = _Follower(scope, copy)
    try:
        if not follower.load():
            raise DeadlineExceededError(f"the first snapshot of the mirror has not advanced for {scope.timeout():g} s")
    except BaseException:
        follower.close()
        raise
    return Mirror(scope, copy, follower)
