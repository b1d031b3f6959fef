"""TLS on buffers, so that threads, greenlets and asyncio share it. No I/O."""

from __future__ import annotations

import contextlib
import re
import ssl


class Encryption:
    def __init__(self, context: ssl.SSLContext, authority: str) -> None:
        self.authority = authority
        """The name to verify, perhaps with a port. Proxies choose their backend by it."""
        parts = re.fullmatch(r"(\[.*\]|[^:]*):[0-9]+", authority)
        # Certificates have no final dot.
        server_name = (parts[1] if parts else authority).strip("[]").removesuffix(".")
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_name)
        # What waits for the end of the handshake.
        self._unsent = b""

    def encrypt(self, data: bytes) -> bytes:
        """The bytes to send. Also without data, the handshake may have some."""
        self._unsent += data
        with contextlib.suppress(ssl.SSLWantReadError):
            while self._unsent:
                self._tls.do_handshake()
                self._unsent = self._unsent[self._tls.write(self._unsent) :]
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        self._incoming.write(data)
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            while part := self._tls.read(1 << 14):
                parts.append(part)
        return b"".join(parts)
