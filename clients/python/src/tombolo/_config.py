"""The settings of a client: addresses, time limits and credentials."""

from __future__ import annotations

import ipaddress
import logging
import os
import re
import ssl
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Generic, TypeAlias, TypeVar

from ._tls import Encryption
from ._version import __version__
from .errors import InvalidArgumentError, TomboloError

try:
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    _add_trace_context: Callable[[dict[str, str]], None] | None = TraceContextTextMapPropagator().inject
except ImportError:
    _add_trace_context = None

T = TypeVar("T")
File: TypeAlias = "str | os.PathLike[str]"
Endpoints: TypeAlias = str | Iterable[str]

log = logging.getLogger("tombolo")

REREAD_INTERVAL = 10.0
_FILE_BYTES_MAX = 1 << 20
_TOKEN = re.compile(r"tbl1_[!-~]+")
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[\w.-]+):([0-9]{1,5})")


@dataclass(frozen=True)
class TLS:
    """PEM files for encrypted connections. The client reads them again every 10 s, so they can be renewed."""

    ca: File
    """The authorities to trust."""
    cert: File | None = None
    """The certificate of a user, instead of a token."""
    key: File | None = None
    server_name: str | None = None
    """The name to verify, if not the host. With `regions`, `{region}` stands for the name of each."""


class _Reloaded(Generic[T]):
    """The content of files that may be replaced while the client runs."""

    def __init__(self, load: Callable[[T | None], T]) -> None:
        """`load` gets the previous content."""
        self._load = load
        self._value = load(None)
        self._loaded_at = time.monotonic()

    def get(self, *, at_once: bool = False) -> T:
        if at_once or time.monotonic() - self._loaded_at >= REREAD_INTERVAL:
            self._loaded_at = time.monotonic()
            try:
                self._value = self._load(self._value)
            except InvalidArgumentError as error:
                log.warning("keeping the previous credentials: %s", error)
        return self._value


def _read(path: File, what: str) -> bytes:
    # These are secrets, so the message must not repeat them.
    if os.fspath(path).lstrip().startswith(("tbl1_", "-----BEGIN")):
        raise InvalidArgumentError(f"expected the name of a file with {what}, not its content")
    try:
        with open(path, "rb") as file:
            return file.read(_FILE_BYTES_MAX)
    except OSError as error:
        raise InvalidArgumentError(f"cannot read {what} in {path}: {error.strerror}") from None


def _pem(path: File | None, what: str, label: bytes) -> bytes | None:
    if path is None:
        return None
    content = _read(path, what)
    if not re.search(b"-----END [A-Z ]*" + label, content):
        raise InvalidArgumentError(f"{path} does not contain {what} in PEM format")
    return content


@dataclass(frozen=True)
class Certificates:
    files: tuple[bytes | None, ...] = field(repr=False)
    context: ssl.SSLContext = field(compare=False)


def _certificates(tls: TLS, previous: Certificates | None) -> Certificates:
    if (tls.cert is None) != (tls.key is None):
        raise InvalidArgumentError("TLS needs both `cert` and `key`, or neither")
    files = (
        _pem(tls.ca, "the authorities' certificates", b"CERTIFICATE"),
        _pem(tls.key, "the private key", b"PRIVATE KEY"),
        _pem(tls.cert, "the certificate", b"CERTIFICATE"),
    )
    if previous and previous.files == files:
        return previous  # Parsing many authorities would stall the calls.
    # It verifies the server's certificate and name, and trusts only the given authorities.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.hostname_checks_common_name = False
    # They need not be roots.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(tls.ca)
        if tls.cert is not None:
            # Without a password, an encrypted key would cause a prompt.
            context.load_cert_chain(tls.cert, tls.key, password="")
    except OSError as error:
        names = ", ".join(str(path) for path in (tls.ca, tls.cert, tls.key) if path)
        raise InvalidArgumentError(f"cannot use {names} for TLS: {error}") from None
    return Certificates(files, context)


def _token(text: str | None, file: File | None) -> str | None:
    if file is not None:
        if text is not None:
            raise InvalidArgumentError("pass either `token` or `token_file`, not both")
        text = _read(file, "the token").decode(errors="replace")
    if text is None:
        return None
    token = text.lstrip("\ufeff").strip()
    if not _TOKEN.fullmatch(token):
        where = "`token` is not" if file is None else f"{file} does not contain"
        raise InvalidArgumentError(f"{where} one token (tbl1_...), as `tombolo ctl access token create` prints it")
    return token


def address_of(endpoint: str) -> str:
    return re.sub(r"(?i)^https?://", "", endpoint.strip()).rstrip("/")


def host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def is_loopback(address: str) -> bool:
    host = host_of(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class Config:
    """The checked settings that all regions of a client share."""

    def __init__(
        self,
        *,
        timeout: float,
        attempt_timeout: float,
        connect_timeout: float,
        tls: TLS | None = None,
        token: str | None = None,
        token_file: File | None = None,
    ) -> None:
        self.timeout = timeout
        self.attempt_timeout = attempt_timeout
        self.connect_timeout = connect_timeout
        self._tls = tls
        self._certificates = _Reloaded[Certificates | None](lambda old: _certificates(tls, old) if tls else None)
        self._token = _Reloaded[str | None](lambda _: _token(token, token_file))

    def seeds(self, endpoints: Endpoints) -> list[str]:
        """Checks configured endpoints, and returns them as `HOST:PORT`."""
        seeds = []
        for endpoint in endpoints.split(",") if isinstance(endpoints, str) else endpoints:
            address = address_of(endpoint)
            parts = _ADDRESS.fullmatch(address)
            if not parts or not 0 < int(parts[2]) < 65536:
                raise InvalidArgumentError(f"invalid address {endpoint!r}: expected HOST:PORT")
            if self._tls is None and endpoint.strip().lower().startswith("https://"):
                raise InvalidArgumentError(f"{endpoint!r} needs TLS, but `tls` is not set")
            self.check_private(address)
            seeds.append(address)
        if not seeds:
            raise InvalidArgumentError("the list of endpoints is empty")
        return seeds

    def check_private(self, address: str) -> None:
        if self._tls is None and self._token.get() and not is_loopback(address):
            raise InvalidArgumentError(f"the token is not sent to {address}, because others could read it: use TLS")

    def certificates(self) -> Certificates | None:
        """The current content of the TLS files. New content needs new channels."""
        return self._certificates.get()

    def encryption(self, address: str, region: str | None) -> Encryption | None:
        """For a new connection."""
        if self._tls is None or (certificates := self.certificates()) is None:
            return None
        name = self._tls.server_name or address
        return Encryption(certificates.context, name.replace("{region}", region) if region else name)

    def has_new_token(self, error: TomboloError, sent: dict[str, str]) -> bool:
        """Whether a node has refused the token in the metadata `sent`, and the file now has another."""
        token = self._token.get(at_once=True) if error.code == "UNAUTHENTICATED" else None
        return token is not None and sent.get("authorization") != f"Bearer {token}"

    def metadata(self) -> dict[str, str]:
        """The metadata of every request."""
        metadata = {"x-tombolo-client": f"tombolo-python/{__version__}"}
        if token := self._token.get():
            metadata["authorization"] = f"Bearer {token}"
        if _add_trace_context:
            _add_trace_context(metadata)
        return metadata
