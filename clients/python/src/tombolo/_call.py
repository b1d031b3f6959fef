"""One gRPC call: the encoding of its messages and of its status. No I/O."""

from __future__ import annotations

import base64
import binascii
import math
from collections import deque
from collections.abc import Callable
from urllib.parse import unquote

from google.rpc import code_pb2

from ._status import from_status
from .errors import TomboloError

# A flag for compression, and the length.
_PREFIX_BYTES = 5
# One reply can have 16 siblings for each of 128 keys.
_REPLY_BYTES_MAX = 192 << 20
_CODES = {b"%d" % number: name for name, number in code_pb2.Code.items()}
# For the replies of proxies. Any other status counts as a broken connection.
_HTTP_CODES = {b"401": "UNAUTHENTICATED", b"403": "PERMISSION_DENIED", b"404": "UNIMPLEMENTED"}


def timeout_header(seconds: float) -> str:
    """It may have eight digits."""
    return f"{max(math.ceil(seconds * 1000), 1)}m" if seconds < 99_999 else f"{int(min(seconds, 99_999_999))}S"


class Call:
    def __init__(self, path: str, request: bytes, metadata: dict[str, str], wake: Callable[[], None]) -> None:
        self.path, self.metadata, self.wake = path, metadata, wake
        self.stream_id = 0
        self.unsent = memoryview(len(request).to_bytes(_PREFIX_BYTES, "big") + request)
        self.replies: deque[bytes] = deque()
        self.progress = 0
        """The bytes sent and received."""
        self.window_used = 0
        self.has_ended = False
        self.error: TomboloError | None = None
        self.headers: dict[bytes, bytes] = {}
        self._partial = bytearray()

    def receive(self, data: bytes) -> TomboloError | None:
        """Returns the error with which the call must end."""
        if not self.headers.get(b"content-type", b"").startswith(b"application/grpc"):
            return self.status()
        self.progress += len(data)
        self._partial += data
        while len(self._partial) >= _PREFIX_BYTES:
            length = int.from_bytes(self._partial[1:_PREFIX_BYTES], "big")
            if self._partial[0]:
                return from_status("INTERNAL", "a reply is compressed, which the client has not allowed")
            if length > _REPLY_BYTES_MAX:
                return from_status("RESOURCE_EXHAUSTED", f"a reply of {length} bytes exceeds the client's limit")
            if len(self._partial) < (end := _PREFIX_BYTES + length):
                break
            self.replies.append(bytes(self._partial[_PREFIX_BYTES:end]))
            del self._partial[:end]
            self.wake()
        return None

    def status(self) -> TomboloError | None:
        """The outcome, once the server has ended the call."""
        if b"grpc-status" not in self.headers:
            http = self.headers.get(b":status", b"")
            message = f"a reply has the HTTP status {http.decode(errors='replace')}, and no gRPC status"
            return from_status(_HTTP_CODES.get(http, "UNAVAILABLE"), message)
        code = _CODES.get(self.headers[b"grpc-status"], "UNKNOWN")
        if code == "OK":
            return from_status("INTERNAL", "a reply is truncated") if self._partial else None
        try:
            details = base64.b64decode(self.headers.get(b"grpc-status-details-bin", b"") + b"==")
        except binascii.Error:
            details = b""
        return from_status(code, unquote(self.headers.get(b"grpc-message", b"")), details)

    def end(self, error: TomboloError | None) -> None:
        if not self.has_ended:
            self.error, self.has_ended = error, True
            self.wake()
