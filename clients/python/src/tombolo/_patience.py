"""Tells a dead or stuck node from a slow link, by the progress of bytes."""

from __future__ import annotations

import math
from time import monotonic

from ._budget import Repeats
from ._call import Call
from ._connection import Connection

_PING_INTERVAL_MAX = 5.0
# A call that is given up after this silence casts doubt on connections. It also limits how often they are replaced.
_SILENCE_MAX = 0.5


class Patience:
    """The limits of a call's next attempt. They double whenever they have ended one, so that slow calls succeed."""

    def __init__(self, interval: float, silence: float, reply: float = math.inf) -> None:
        self.interval = interval
        """The wait before each ping."""
        self.silence = silence
        """After a ping, the wait for any byte."""
        self.reply = reply
        """The wait for the reply of a node that answers pings, without the time of transfers."""
        self.repeats: Repeats | None = None
        """If set, `reply` ends an attempt only with a token for its repeat."""

    @classmethod
    def within(cls, limit: float, reply: float = math.inf) -> Patience:
        """Leaves a dead node after `limit`."""
        interval = min(limit / 4, _PING_INTERVAL_MAX)
        return cls(interval, limit - interval, reply)

    @classmethod
    def keepalive(cls, reply: float = math.inf) -> Patience:
        """For calls that are costly to give up."""
        return cls(_PING_INTERVAL_MAX, 2, reply)

    def grow(self) -> None:
        self.silence *= 2
        self.reply *= 2


class Doubt:
    """Replaces the connections of a client that may be dead, if calls end too early for a ping to prove that.

    A NAT that has forgotten one idle connection has probably forgotten those to the other nodes, too.
    """

    def __init__(self) -> None:
        self._cast_at = -math.inf

    def note_given_up(self, connection: Connection) -> None:
        if connection.silence() >= _SILENCE_MAX:
            self._cast_at = monotonic()

    def check(self, connection: Connection) -> None:
        """Before a new call. The calls in flight keep the connection."""
        if connection.received_at <= self._cast_at - _SILENCE_MAX:
            connection.retire()

    def includes(self, sent_at: float) -> bool:
        """Whether a request that still has no answer may be waiting on a dead connection."""
        return sent_at <= min(self._cast_at, monotonic() - _SILENCE_MAX)


class Watchdog:
    """Follows one wait for a reply."""

    def __init__(self, connection: Connection, call: Call, patience: Patience) -> None:
        self._connection, self._call, self._patience = connection, call, patience
        self._checked_at, self._progress, self._time_left = monotonic(), call.progress, patience.reply
        self.check_at = self._checked_at + min(patience.interval, patience.reply)

    def gives_up(self) -> bool:
        connection, patience, now = self._connection, self._patience, monotonic()
        if now < self.check_at:
            return False
        # If a ping waits behind other data, so may the call.
        is_queued = (connection.ping_sent_at or now) < now - patience.interval / 2
        if self._progress != self._call.progress:
            self._progress, self._time_left = self._call.progress, patience.reply
        elif not is_queued:
            self._time_left -= now - self._checked_at
        connection.ping(patience.interval / 2)
        dead_at = max(connection.ping_sent_at or math.inf, connection.received_at) + patience.silence
        if dead_at <= now:
            # A new connection may take another path, or lead to another address of the name.
            connection.is_retired = True
        elif self._time_left <= 0 and patience.repeats and not patience.repeats.take():
            # The node is only slow. The attempt goes on for as long as its repeat would have.
            self._time_left = patience.reply = 2 * patience.reply
        self._checked_at = now
        self.check_at = min(
            dead_at, now + (patience.interval if is_queued else min(patience.interval, self._time_left))
        )
        return dead_at <= now or self._time_left <= 0
