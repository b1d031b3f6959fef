"""JSON in which a number keeps its digits from a read to a write. No I/O."""

from __future__ import annotations

import json
import re
import secrets
from typing import Any

# Stands for a number in the text of `json.dumps`, which writes every float in its shortest form.
_PLACEHOLDER = secrets.token_hex(16)
_PLACED = re.compile(f'"{_PLACEHOLDER}([^"]+)"')


class _StoredNumber(float):
    """A float that Python would write with other digits than the stored ones. Arithmetic gives a plain float."""

    digits: str


def parse(text: bytes) -> Any:
    return json.loads(text.decode(), parse_float=_parse_float)


def _parse_float(digits: str) -> float:
    if repr(plain := float(digits)) == digits:
        return plain
    number = _StoredNumber(plain)
    number.digits = digits
    return number


def write(content: object) -> bytes:
    text = json.dumps(_with_placeholders(content), ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    return _PLACED.sub(r"\1", text).encode()


def _with_placeholders(content: object) -> object:
    if isinstance(content, dict):
        return {name: _with_placeholders(value) for name, value in content.items()}
    if isinstance(content, list | tuple):
        return [_with_placeholders(value) for value in content]
    return _PLACEHOLDER + content.digits if isinstance(content, _StoredNumber) else content
