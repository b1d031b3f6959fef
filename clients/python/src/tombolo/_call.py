"""One gRPC call: the encoding of its messages and of its status. No I/O."""

from __future__ import annotations

import base64
import binascii
import math
import re
from collections import deque
from collections.abc import Callable
from urllib.parse import unquote

from google.rpc import code_pb2

from ._status import from_status
from .errors import InvalidArgumentError, TomboloError

# A flag for compression, and the length.
_PREFIX_BYTES = 5
# One reply can have 16 siblings for each of 128 keys.
_REPLY_BYTES_MAX = 192 << 20
_CODES = {b"%d" % number: name for name, number in code_pb2.Code.items()}
_CONTENT_TYPE = re.compile(rb"application/grpc(\+proto)?\s*(;.*)?", re.IGNORECASE)
# For replies without a gRPC status, which come from proxies. Any other HTTP status means UNKNOWN.
_HTTP_CODES = {"400": "INTERNAL", "401": "UNAUTHENTICATED", "403": "PERMISSION_DENIED", "404": "UNIMPLEMENTED"}
_HTTP_CODES |= dict.fromkeys(["429", "502", "503", "504"], "UNAVAILABLE")
# The proxy has not passed the request on, and would refuse it again.
_HTTP_REFUSALS = {"301", "302", "303", "307", "308", "400", "405", "411", "413", "414", "415", "431"}


def timeout_header(seconds: float) -> str:
    """It may have eight digits."""
    return f"{max(math.ceil(seconds * 1000), 1)}m" if seconds < 99_999 else f"{int(min(seconds, 99_999_999))}S"


class Call:
    def __init__(self, path: str, request: bytes, metadata: dict[str, str], wake: Callable[[], None]) -> None:
        self.path, self.metadata, self.wake = path, metadata, wake
        self.timeout: float | None = None
        self.stream_id = 0
        self.unsent = memoryview(len(request).to_bytes(_PREFIX_BYTES, "big") + request)
        self.replies: deque[bytes] = deque()
        self.progress = 0
        """The bytes sent and received."""
        self.window_used = 0
        self.has_ended = False
        self.error: TomboloError | None = None
        self.headers: dict[bytes, bytes] = {}
        self.trailers: dict[bytes, bytes] = {}
        self._partial = bytearray()
        self._has_body = False

    def request_headers(self) -> list[tuple[str, str]]:
        timeout = [] if self.timeout is None else [("grpc-timeout", timeout_header(self.timeout))]
        fixed = [("te", "trailers"), ("content-type", "application/grpc")]
        return [(":path", self.path), *timeout, *fixed, *self.metadata.items()]

    def receive(self, data: bytes) -> TomboloError | None:
        """Returns the error with which the call must end."""
        if data and not self._has_body:
            self._has_body = True
            content_type = self.headers.get(b"content-type", b"")
            if self.headers.get(b":status") != b"200" or not _CONTENT_TYPE.fullmatch(content_type):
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
        # A reply without messages may have its status in the headers.
        fields = self.trailers if b"grpc-status" in self.trailers else self.headers
        code = _CODES.get(fields.get(b"grpc-status", b""), "UNKNOWN")
        if b"grpc-status" not in fields or (code == "OK" and self._has_body and fields is self.headers):
            return self._http_error()
        if code == "OK":
            return from_status("INTERNAL", "a reply is truncated") if self._partial else None
        try:
            details = base64.b64decode(fields.get(b"grpc-status-details-bin", b"") + b"==")
        except binascii.Error:
            details = b""
        return from_status(code, unquote(fields.get(b"grpc-message", b"")), details)

    def _http_error(self) -> TomboloError:
        http, content_type = (
            self.headers.get(it, b"").decode(errors="replace") for it in (b":status", b"content-type")
        )
        message = f"a reply has the HTTP status {http} and the content type {content_type!r}, but no gRPC status"
        code = _HTTP_CODES.get(http, "UNKNOWN")
        return InvalidArgumentError(message, code=code) if http in _HTTP_REFUSALS else from_status(code, message)

    def end(self, error: TomboloError | None) -> None:
        if not self.has_ended:
            self.error, self.has_ended = error, True
            self.wake()
