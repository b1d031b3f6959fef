"""One HTTP/2 connection, which all calls to a node share. Nothing here waits.

Invariants:
* Every call that has started ends, at the latest with the connection.
* A transfer in either direction makes bytes arrive, because requests are interspersed with probes.
* A stream whose replies nobody takes holds at most its window, and does not stall the others.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import math
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Protocol

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, ProtocolError, StreamClosedError
from h2.settings import SettingCodes

from . import _status as status
from ._call import Call
from ._methods import PING
from ._tls import Encryption
from .errors import TomboloError, UnavailableError

_STREAM_WINDOW_BYTES, _CONNECTION_WINDOW_BYTES = 1 << 20, 1 << 30
_STREAM_ID_MAX = 1 << 30
_FRAME_HEADER_BYTES, _FRAME_BYTES_MAX, _GOAWAY = 9, 1 << 14, 7
# The frame's header without the length, type and flags; then the last stream and the error code.
_GOAWAY_FIELDS = struct.Struct(">5xIII")
_STREAM_ID_MASK = (1 << 31) - 1
# Any other reset means INTERNAL.
_RESET_CODES: dict[int, str] = {
    ErrorCodes.CANCEL: "CANCELLED",
    ErrorCodes.ENHANCE_YOUR_CALM: "RESOURCE_EXHAUSTED",
    ErrorCodes.INADEQUATE_SECURITY: "PERMISSION_DENIED",
}
_CALM_PAUSE = 0.25
# Headers come from this package, and checks would cost much of the time of a call.
_H2 = H2Configuration(
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
)
# It would write every header, the token included, to an application's debug log.
logging.getLogger("hpack").setLevel(logging.INFO)


class _Http2(H2Connection):
    """h2 counts the open streams for each new one, which takes quadratic time. `Connection` knows their number."""

    # The default costs megabytes for each connection.
    MAX_CLOSED_STREAMS = 1 << 13
    _sweep_at = 0

    @property
    def open_outbound_streams(self) -> int:
        if len(self.streams) >= self._sweep_at:
            # Counting also removes the closed ones.
            self._sweep_at = 2 * super().open_outbound_streams
        return 0


class Output(Protocol):
    def write(self, data: bytes) -> None: ...
    def abort(self) -> None: ...


class Connection:
    def __init__(self, address: str, socket: Output, tls: Encryption | None, wake: Callable[[], None]) -> None:
        """Calls `wake` when the server has answered, or the connection has failed."""
        self.is_established = False
        self.is_retired = False
        """Whether it takes no more calls. It then closes after the last one."""
        self.error: TomboloError | None = None
        self.received_at = -math.inf
        self.ping_sent_at: float | None = None
        """Set while a ping has no answer."""
        self._socket, self._tls, self._wake = socket, tls, wake
        scheme, authority = ("https", tls.authority) if tls else ("http", address)
        self._target = [(":method", "POST"), (":scheme", scheme), (":authority", authority)]
        self._lock = threading.Lock()
        # Those that hold the lock, or are about to.
        self._threads: set[int] = set()
        # What the server has said in a GOAWAY frame.
        self._farewell: str | None = None
        self._calls: dict[int, Call] = {}
        self._sending: dict[int, Call] = {}
        self._cancelled: deque[Call] = deque()
        self._ping: Call | None = None
        self._pinged_at = self._asked_at = -math.inf
        self._input = bytearray()
        self._window_used = self._sent_since_probe = 0
        self._h2 = _Http2(_H2)
        self._h2.initiate_connection()
        self._h2.update_settings({SettingCodes.ENABLE_PUSH: 0, SettingCodes.INITIAL_WINDOW_SIZE: _STREAM_WINDOW_BYTES})
        self._h2.increment_flow_control_window(_CONNECTION_WINDOW_BYTES)

    def _change(self, change: Callable[[], None], *, waits: bool = True) -> None:
        thread = threading.get_ident()
        if thread in self._threads:
            # A signal handler or a finalizer has interrupted a change, which continues only afterwards.
            if waits:
                self.is_retired = True
            return
        try:
            self._threads.add(thread)
            if waits:
                with self._lock:
                    self._apply(change)
            elif self._lock.acquire(blocking=False):
                try:
                    self._apply(change)
                finally:
                    self._lock.release()
        finally:
            self._threads.discard(thread)

    def _apply(self, change: Callable[[], None]) -> None:
        """Sends the result of a change. After any exception, even Ctrl-C, the protocol's state is unknown."""
        try:
            change()
            if self.error is None:
                self._flush()
        except BaseException as error:
            if isinstance(error, H2Error):
                with contextlib.suppress(OSError):
                    self._write()  # It has the GOAWAY frame that names the violation.
            self.close(UnavailableError(f"the connection has failed: {str(error) or type(error).__name__}"))
            # Others belong to the program, like the `TimeoutError` of a handler for SIGALRM.
            if not (isinstance(error, H2Error) or (isinstance(error, OSError) and error.errno)):
                raise

    def begin(self) -> None:
        self.receive(b"")

    def start(self, call: Call) -> bool:
        """Returns false if the call needs a new connection."""
        self._change(lambda: self._start(call) if self._has_room() else None)
        if not self._h2.highest_outbound_stream_id:
            call.end(status.not_sent("the server takes no calls"))
        return bool(call.stream_id) or call.has_ended

    def _has_room(self) -> bool:
        limit = self._h2.remote_settings.max_concurrent_streams
        # The last stream is kept for pings, unless it is the only one.
        is_full = len(self._calls) >= (limit - 1 if limit > 1 else limit)
        if is_full or self._h2.highest_outbound_stream_id > _STREAM_ID_MAX:
            self.is_retired = True
        return not self.is_retired

    def _start(self, call: Call) -> None:
        call.stream_id = self._h2.get_next_available_stream_id()
        self._calls[call.stream_id] = self._sending[call.stream_id] = call
        if self.error:  # `close` does not take the lock.
            call.end(copy.copy(self.error))
        if self._asked_at <= self.received_at and call is not self._ping:
            self._asked_at = monotonic()
        self._h2.send_headers(call.stream_id, [*self._target, *call.request_headers()])

    def silence(self) -> float:
        """How long no byte has arrived, without the time in which the connection was idle before its calls."""
        return monotonic() - max(self.received_at, self._asked_at)

    def retire(self) -> None:
        self.is_retired = True
        self._change(lambda: None)

    def take(self, call: Call) -> bytes:
        reply = call.replies.popleft()
        if not call.has_ended:
            self._change(lambda: self._open_window(call))
        return reply

    def cancel(self, call: Call) -> None:
        """Never waits for the lock, because it may run in a finalizer or a signal handler."""
        if call.has_ended:
            return
        call.end(status.from_status("CANCELLED", "the call was cancelled"))
        self._cancelled.append(call)
        self._change(lambda: None, waits=False)

    def ping(self, age_max: float) -> None:
        """Pings the node, unless a ping is under way or recent."""
        # Every waiting call asks. If all took the lock, thousands of threads would keep the replies from being read.
        if self._is_ping_due(age_max):
            self._change(lambda: self._send_ping(age_max))

    def _is_ping_due(self, age_max: float) -> bool:
        return not self.error and self.ping_sent_at is None and monotonic() - self._pinged_at >= age_max

    def _send_ping(self, age_max: float) -> None:
        if not self._is_ping_due(age_max):
            return
        self.ping_sent_at = self._pinged_at = monotonic()
        if self._farewell is None and len(self._calls) < self._h2.remote_settings.max_concurrent_streams:
            # Unlike a probe, a call passes through proxies.
            self._ping = Call(PING.path, b"", {"tombolo-ping": "1"}, lambda: None)
            self._start(self._ping)
        else:
            self._probe()

    def _probe(self) -> None:
        """Sends empty settings, which the peer must acknowledge. gRPC's servers hang up after a few PING frames."""
        self._h2.update_settings({})

    def close(self, error: TomboloError) -> None:
        self.error, self.is_retired = self.error or error, True
        self._socket.abort()
        for call in self._calls.copy().values():
            call.end(copy.copy(self.error))
        self._wake()

    def lost(self, cause: Exception | None) -> None:
        detail = self._farewell or cause
        self.close(UnavailableError(f"the connection was closed: {detail}" if detail else "the connection was closed"))

    def receive(self, data: bytes) -> None:
        if threading.get_ident() in self._threads:
            # Only if an exception has left the mark. No data may be skipped.
            self.lost(None)
        with contextlib.suppress(Exception):  # It has ended the calls, whose callers report it.
            self._change(lambda: self._receive(data))

    def _receive(self, data: bytes) -> None:
        self.received_at = monotonic()
        self._input += self._tls.decrypt(data) if self._tls else data
        for frame in self._frames():
            # After this frame, h2 would refuse the replies that a node completes before it stops.
            if frame[3] == _GOAWAY:
                self._go_away(frame)
                continue
            for event in self._h2.receive_data(frame):
                self._handle(event)

    def _frames(self) -> Iterator[bytes]:
        while len(self._input) >= _FRAME_HEADER_BYTES:
            if (length := int.from_bytes(self._input[:3], "big")) > _FRAME_BYTES_MAX:
                raise ConnectionError("the server's reply is not an HTTP/2 frame")
            if len(self._input) < (end := _FRAME_HEADER_BYTES + length):
                return
            yield bytes(self._input[:end])
            del self._input[:end]

    def _go_away(self, frame: bytes) -> None:
        stream_id, last_stream_id, code = _GOAWAY_FIELDS.unpack_from(frame.ljust(_GOAWAY_FIELDS.size))
        if stream_id & _STREAM_ID_MASK or len(frame) < _GOAWAY_FIELDS.size:
            self._h2.close_connection(ErrorCodes.PROTOCOL_ERROR)
            raise ProtocolError("a GOAWAY frame is malformed")
        text = frame[_GOAWAY_FIELDS.size :][:200].decode(errors="replace")
        self._farewell = f"the server has sent GOAWAY with {_name_of(code)}" + (f" {text!r}" if text else "")
        self.is_retired = True
        for call in [call for call in self._calls.values() if call.stream_id > last_stream_id & _STREAM_ID_MASK]:
            self._end(call, _refusal(call, self._farewell))

    def _handle(self, event: events.Event) -> None:
        call = self._calls.get(getattr(event, "stream_id", 0))
        match event:
            case events.ResponseReceived() if call:
                call.headers.update(event.headers)
            case events.TrailersReceived() if call:
                call.trailers.update(event.headers)
            case events.DataReceived() if call:
                self._window_used += event.flow_controlled_length
                call.window_used += event.flow_controlled_length
                if error := call.receive(event.data):
                    self._end(call, error)
                self._open_window(call)
            case events.StreamEnded() if call:
                self._end(call, call.status(), ErrorCodes.NO_ERROR if call.unsent else None)
            case events.StreamReset() if call:
                self._end(call, _reset(call, event.error_code), None)
            # They cannot be counted: servers in Go acknowledge several probes with one frame.
            case events.SettingsAcknowledged() if self._ping is None:
                self.ping_sent_at = None
            case events.RemoteSettingsChanged():
                self.is_established = True
                self._wake()

    def _open_window(self, call: Call) -> None:
        if not call.replies and not call.has_ended and call.window_used >= _STREAM_WINDOW_BYTES // 4:
            with contextlib.suppress(StreamClosedError):
                self._h2.increment_flow_control_window(call.window_used, call.stream_id)
            call.window_used = 0
        if self._window_used >= _STREAM_WINDOW_BYTES:
            self._h2.increment_flow_control_window(self._window_used)
            self._window_used = 0

    def _end(self, call: Call, error: TomboloError | None, reset: ErrorCodes | None = ErrorCodes.CANCEL) -> None:
        call.end(error)
        self._sending.pop(call.stream_id, None)
        if self._calls.pop(call.stream_id, None) and reset is not None:
            with contextlib.suppress(StreamClosedError):
                self._h2.reset_stream(call.stream_id, reset)
        if call is self._ping:
            self._ping = self.ping_sent_at = None

    def _flush(self) -> None:
        while self._cancelled:
            self._end(self._cancelled.popleft(), None)
        for call in list(self._sending.values()):
            self._send(call)
        self._write()
        if self.is_retired and all(call is self._ping for call in self._calls.values()):
            self._h2.close_connection()
            self._write()
            self.lost(None)

    def _write(self) -> None:
        data = self._h2.data_to_send()
        if data := self._tls.encrypt(data) if self._tls else data:
            self._socket.write(data)

    def _send(self, call: Call) -> None:
        while call.unsent:
            if (room := min(self._h2.local_flow_control_window(call.stream_id), _FRAME_BYTES_MAX)) <= 0:
                return
            part, call.unsent = call.unsent[:room], call.unsent[room:]
            self._h2.send_data(call.stream_id, bytes(part), end_stream=not call.unsent)
            call.progress += len(part)
            self._sent_since_probe += len(part)
            if self._sent_since_probe >= _FRAME_BYTES_MAX:
                self._sent_since_probe = 0
                self._probe()
        del self._sending[call.stream_id]


def _name_of(code: int) -> str:
    return next((it.name for it in ErrorCodes if it == code), f"the code {code}")


def _refusal(call: Call, cause: str) -> TomboloError:
    """For a stream that the server claims not to have processed. If it has begun a reply, that is not true."""
    return UnavailableError(cause) if call.headers else status.not_sent(cause)


def _reset(call: Call, code: int) -> TomboloError:
    cause = f"the server has reset the stream with {_name_of(code)}"
    if code == ErrorCodes.REFUSED_STREAM:
        return _refusal(call, cause)
    pause = _CALM_PAUSE if code == ErrorCodes.ENHANCE_YOUR_CALM else None
    return UnavailableError(cause, code=_RESET_CODES.get(code, "INTERNAL"), retry_after=pause)
