"""Limits the commits in flight to what the link can carry well within their timeout. No I/O."""

from __future__ import annotations

from collections import deque

# The first limit. It doubles with each round trip on a fast link.
_BYTES_MIN = 256 << 10


class Pace:
    def __init__(self, timeout: float) -> None:
        self._period = min(timeout / 5, 10)
        # The end and the size of each commit that has finished within the period.
        self._recent: deque[tuple[float, int]] = deque()
        self.bytes_max = _BYTES_MIN
        """The size that all commits in flight may have, unless there is only one."""

    def finished(self, size: int, started_at: float, now: float) -> None:
        while self._recent and self._recent[0][0] < now - self._period:
            self.bytes_max -= self._recent.popleft()[1]
        if now - started_at > self._period:
            size = int(size * self._period / (now - started_at))
        self._recent.append((now, size))
        self.bytes_max += size
