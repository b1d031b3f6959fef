"""Bytes as text that fits into a URL or a cookie: base64url without padding."""

from __future__ import annotations

import base64
import re

from .errors import InvalidArgumentError


def to_text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def from_text(text: str, what: str, reason: str | None = None) -> bytes:
    if not isinstance(text, str):
        raise TypeError(f"{what} must be str, not {type(text).__name__}")
    if len(text) % 4 == 1 or not re.fullmatch(r"[\w-]*", text, re.ASCII):
        raise InvalidArgumentError(f"this is not {what}", reason=reason)
    return base64.urlsafe_b64decode(text + "==")
