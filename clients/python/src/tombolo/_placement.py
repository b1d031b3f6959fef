"""Which regions can serve a call, according to a namespace's policy. No I/O."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from ._admin import NamespaceInfo
from .errors import NotHolderError, NotHomeError, TomboloError


class Need(enum.Enum):
    READ = enum.auto()
    """Any holder can serve the call."""
    LATEST = enum.auto()
    """A read that prefers the region to which writes of its key go, so that it sees them."""
    REGIONAL = enum.auto()
    """A read whose meaning depends on the region, so that it cannot continue in another."""
    WRITE = enum.auto()
    CONDITIONAL_WRITE = enum.auto()


@dataclass(frozen=True)
class Purpose:
    """What a call needs from its region."""

    need: Need
    key: bytes = b""

    @property
    def is_write(self) -> bool:
        return self.need in (Need.WRITE, Need.CONDITIONAL_WRITE)


def is_holder(namespace: NamespaceInfo, region: str) -> bool:
    return namespace.holders is None or region in namespace.holders


def home_of(namespace: NamespaceInfo, purpose: Purpose) -> str | None:
    if purpose.need in (Need.READ, Need.REGIONAL):
        return None
    prefixes = [prefix for prefix in namespace.homes if purpose.key.startswith(prefix)]
    return namespace.homes[max(prefixes, key=len)] if prefixes else None


def candidates(namespace: NamespaceInfo, listed: Sequence[str], purpose: Purpose) -> list[str]:
    """The listed regions that can serve a call, best first."""
    home = home_of(namespace, purpose)
    found = sorted((region for region in listed if is_holder(namespace, region)), key=lambda region: region != home)
    if purpose.is_write and home and namespace.elsewhere == "refuse":
        return [region for region in found if region == home]
    return found[:1] if purpose.need is Need.REGIONAL else found


def may_repeat_elsewhere(namespace: NamespaceInfo, purpose: Purpose) -> bool:
    """Whether a write of unknown outcome may be sent to another region, which may execute it again.

    A duplicate on a bounded counter cannot always be reverted, and without a home, another region evaluates checks
    on other data.
    """
    is_checked_anywhere = purpose.need is Need.CONDITIONAL_WRITE and home_of(namespace, purpose) is None
    return namespace.rule != "bounded" and not is_checked_anywhere


def refusal(namespace: NamespaceInfo, listed: Sequence[str], purpose: Purpose) -> TomboloError:
    """The error for a call without candidates."""
    home, holders = home_of(namespace, purpose), namespace.holders or ()
    limit = f"but the client may use only {', '.join(listed)}"
    if home and any(is_holder(namespace, region) for region in listed):
        message = f"only region `{home}` may write this key of namespace `{namespace.name}`, {limit}"
        return NotHomeError(message, reason="NOT_HOME", metadata={"home": home})
    message = f"namespace `{namespace.name}` is held by {', '.join(holders)}, {limit}"
    return NotHolderError(message, reason="NOT_HOLDER", metadata={"holders": ",".join(holders)})
