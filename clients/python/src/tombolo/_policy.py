"""The settings of a namespace's policy, and the results of calls about it. No I/O."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypedDict, get_args

from google.protobuf.duration_pb2 import Duration as DurationMessage

from . import _decode as decode
from . import _encode as encode
from ._index import Index, index_of, indexes_message
from ._proto import namespace_pb2, policy_pb2
from ._types import Data, Duration, RequestId
from .errors import InvalidArgumentError

Elsewhere: TypeAlias = Literal["forward", "refuse"]
Failover: TypeAlias = Literal["manual", "auto"]
OnIsolation: TypeAlias = Literal["continue", "read_only"]
Priority: TypeAlias = Literal["low", "normal", "high"]
Homes: TypeAlias = str | Mapping[str, str] | Mapping[bytes, str]

_ISOLATION_AFTER_DEFAULT = timedelta(seconds=30)


@dataclass(frozen=True, slots=True)
class Attachment:
    """A schema or a module that the cluster stores. `policy.attachment` returns its content."""

    hash: str


class MoreSettings(TypedDict, total=False):
    """The settings that `create_namespace` does not name itself."""

    require: Mapping[str, str] | None
    require_encryption: bool | None
    """Every node of every holder must encrypt its files. Needs a list of `holders`."""
    labels: Mapping[str, str] | None
    failover: Failover | None
    on_isolation: OnIsolation | None
    isolation_after: Duration | None
    priority: Priority | None
    bytes_per_second: int | None
    interval: Duration | None
    max_lag: Duration | None
    """Writes are refused while a write of this age has reached no other holder."""
    default_ttl: Duration | None
    max_ttl: Duration | None
    quota_bytes: int | None
    quota_keys: int | None
    schema: Mapping[str, Any] | bool | Data | os.PathLike[str] | Attachment | None
    """A JSON Schema: as an object, as text, or the path of its file."""
    merge: Data | os.PathLike[str] | Attachment | None
    """A WebAssembly module, binary or as text, or the path of its file."""
    indexes: Mapping[str, Index] | None
    """All secondary indexes, by name."""


class Settings(MoreSettings, total=False):
    """Settings of a policy; see docs/reference/policies.md. `None` stands for the default of each."""

    hold: Duration | None
    holders: Iterable[str] | None
    """The only regions that get the data, or `"all"`."""
    home: Homes | None
    """The only region that writes, or one for each prefix of keys."""
    elsewhere: Elsewhere | None


class ChangeOptions(TypedDict, total=False):
    dry_run: bool
    """Returns what would happen, and changes nothing."""
    etag: str | None
    """The change fails unless this is still the namespace's etag."""
    comment: str | None
    """A reason, for the history."""
    erase: bool
    """Lets regions that are no longer holders erase the namespace."""
    move_home: bool
    """Lets keys leave their present home."""
    drop_indexes: bool
    """Lets the change remove indexes, or give them another definition."""
    keep_deadlines: bool
    """Lets stored values keep their deadlines, and so outlive a new or lower `max_ttl`."""
    stepwise: bool
    """If the change needs several versions, writes the first one instead of failing."""
    request_id: RequestId | None
    timeout: Duration | None


class Update(Settings, ChangeOptions, total=False):
    """The arguments of `policy.update`."""


@dataclass(frozen=True, slots=True)
class Policy:
    """The settings of a namespace. `None` means that there is no such limit."""

    hold: timedelta | None
    holders: tuple[str, ...] | None
    require: dict[str, str]
    labels: dict[str, str]
    homes: dict[bytes, str]
    elsewhere: Elsewhere
    failover: Failover
    on_isolation: OnIsolation
    isolation_after: timedelta
    priority: Priority
    bytes_per_second: int | None
    interval: timedelta | None
    default_ttl: timedelta | None
    max_ttl: timedelta | None
    quota_bytes: int | None
    quota_keys: int | None
    schema: Attachment | None
    merge: Attachment | None
    require_encryption: bool = False
    max_lag: timedelta | None = None
    indexes: dict[str, Index] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RegionChange:
    """A region that becomes a holder, or ceases to be one. Only a dry run has the numbers."""

    region: str
    effect: Literal["copy", "erase", "unknown"]
    keys: int | None
    bytes: int | None


@dataclass(frozen=True, slots=True)
class Trial:
    """What a new schema does with the stored values, or a new merge function with the open conflicts."""

    setting: str
    region: str
    tried: int
    failed: int
    complete: bool
    """False if it stopped at its limit, so that more may fail."""
    summary: str


@dataclass(frozen=True, slots=True)
class PolicyChange:
    """What a change of a policy does. A dry run has the wanted policy, and the present version and etag."""

    policy: Policy
    version: int
    etag: str
    changed: bool
    """False if the policy was already in force."""
    steps: tuple[str, ...]
    """A phrase for each version that the change needs."""
    remaining_steps: int
    """With `stepwise`: wait for the regions, and repeat the call, until this is 0."""
    regions: tuple[RegionChange, ...]
    warnings: tuple[str, ...]
    needs_erase: bool
    needs_move_home: bool
    trials: tuple[Trial, ...]
    """Only in a dry run."""
    needs_drop_indexes: bool = False


@dataclass(frozen=True, slots=True)
class PolicyVersion:
    """An entry in the history of a policy: a version, or a failover, which has neither a number nor a policy."""

    version: int | None
    policy: Policy | None
    failover_from: str | None
    user: str
    region: str
    time: datetime
    comment: str


@dataclass(frozen=True, slots=True)
class RegionProgress:
    version: int
    stage: Literal["absent", "seeding", "holding", "leaving", "returning", "unknown"]
    finished: bool
    excluded: bool
    """The region is fenced or removed, so nothing waits for it."""
    waits_for: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PolicyStatus:
    """How far the regions have carried out the policy, as far as one of them has heard."""

    version: int
    finished: bool
    regions: dict[str, RegionProgress]
    not_confirmed: tuple[str, ...]
    """After a holder was removed: where its data may remain."""


def _holders(given: Iterable[str] | None, _: str) -> policy_pb2.Holders:
    names = ["all"] if given is None else [given] if isinstance(given, str) else list(given)
    return policy_pb2.Holders(all=True) if names == ["all"] else policy_pb2.Holders(names=names)


def _homes(given: Homes, _: str) -> list[policy_pb2.Home]:
    homes: Iterable[tuple[str | bytes, str]] = [("", given)] if isinstance(given, str) else given.items()
    return [policy_pb2.Home(prefix=encode.data(prefix, "a prefix"), region=region) for prefix, region in homes]


def _choice(words: object, prefix: str) -> Callable[[str, str], str]:
    def convert(given: str, name: str) -> str:
        if given not in get_args(words):
            raise InvalidArgumentError(f"`{name}` must be one of {', '.join(get_args(words))}, not {given!r}")
        return f"{prefix}_{given.upper()}"

    return convert


def _flag(given: object, name: str) -> bool:
    if not isinstance(given, bool):
        raise InvalidArgumentError(f"`{name}` must be True or False, not {given!r}")
    return given


def _count(given: int, name: str) -> int:
    return encode.integer(given, name, bits=64)


def _file(given: Data | os.PathLike[str] | Attachment, name: str) -> policy_pb2.Attachment:
    if isinstance(given, Attachment):
        return policy_pb2.Attachment(hash=given.hash)
    content = Path(given).read_bytes() if isinstance(given, os.PathLike) else encode.data(given, name)
    return policy_pb2.Attachment(content=content)


def _schema(given: Any, name: str) -> policy_pb2.Attachment:
    if isinstance(given, Mapping | bool):
        given = encode.document(given if isinstance(given, bool) else dict(given), name)
    return _file(given, name)


# The field of each setting in a namespace's message, and the conversion of its value.
_FIELDS: dict[str, tuple[str, Callable[[Any, str], object]]] = {
    "hold": ("hold", encode.duration),
    "holders": ("policy.regions", _holders),
    "require": ("policy.require", lambda labels, _: dict(labels)),
    "require_encryption": ("policy.require_encryption", _flag),
    "labels": ("policy.labels", lambda labels, _: dict(labels)),
    "home": ("policy.writes.homes", _homes),
    "elsewhere": ("policy.writes.elsewhere", _choice(Elsewhere, "ELSEWHERE")),
    "failover": ("policy.writes.failover", _choice(Failover, "FAILOVER_MODE")),
    "on_isolation": ("policy.on_isolation", _choice(OnIsolation, "ON_ISOLATION")),
    "isolation_after": ("policy.isolation_after", encode.duration),
    "priority": ("policy.replication.priority", _choice(Priority, "PRIORITY")),
    "bytes_per_second": ("policy.replication.bytes_per_second", _count),
    "interval": ("policy.replication.interval", encode.duration),
    "max_lag": ("policy.replication.max_lag", encode.duration),
    "default_ttl": ("policy.default_ttl", encode.duration),
    "max_ttl": ("policy.max_ttl", encode.duration),
    "quota_bytes": ("policy.quota.bytes", _count),
    "quota_keys": ("policy.quota.keys", _count),
    "schema": ("policy.schema", _schema),
    "merge": ("policy.merge", _file),
    "indexes": ("policy.indexes", lambda indexes, _: indexes_message(indexes)),
}


def with_settings(name: str, settings: Mapping[str, object]) -> tuple[namespace_pb2.Namespace, list[str]]:
    """The message of a namespace with these settings, and the paths of their fields."""
    fields: dict[str, Any] = {"name": name}
    for setting, given in settings.items():
        if setting not in _FIELDS:
            raise TypeError(f"`{setting}` is no setting of a policy; there are {', '.join(_FIELDS)}")
        path, convert = _FIELDS[setting]
        # The default of the holders is the only one that the server does not assume.
        if given is not None or setting == "holders":
            *parents, last = path.split(".")
            place = fields
            for parent in parents:
                place = place.setdefault(parent, {})
            place[last] = convert(given, setting)
    return namespace_pb2.Namespace(**fields), [_FIELDS[setting][0] for setting in settings]


def _span(message: DurationMessage) -> timedelta | None:
    return message.ToTimedelta() or None


def policy_of(source: namespace_pb2.Namespace | policy_pb2.PolicyVersion) -> Policy:
    it = source.policy
    return Policy(
        hold=source.hold.ToTimedelta() if source.HasField("hold") else None,
        holders=tuple(it.regions.names) if it.HasField("regions") and not it.regions.all else None,
        require=dict(it.require),
        require_encryption=it.require_encryption,
        labels=dict(it.labels),
        homes={home.prefix: home.region for home in it.writes.homes},
        elsewhere="refuse" if it.writes.elsewhere == policy_pb2.ELSEWHERE_REFUSE else "forward",
        failover=decode.name_of(policy_pb2.FailoverMode, it.writes.failover or policy_pb2.FAILOVER_MODE_MANUAL),
        on_isolation=decode.name_of(policy_pb2.OnIsolation, it.on_isolation or policy_pb2.ON_ISOLATION_CONTINUE),
        isolation_after=_span(it.isolation_after) or _ISOLATION_AFTER_DEFAULT,
        priority=decode.name_of(policy_pb2.Priority, it.replication.priority or policy_pb2.PRIORITY_NORMAL),
        bytes_per_second=it.replication.bytes_per_second or None,
        interval=_span(it.replication.interval),
        max_lag=_span(it.replication.max_lag),
        default_ttl=_span(it.default_ttl),
        max_ttl=_span(it.max_ttl),
        quota_bytes=it.quota.bytes or None,
        quota_keys=it.quota.keys or None,
        schema=Attachment(it.schema.hash) if it.HasField("schema") else None,
        merge=Attachment(it.merge.hash) if it.HasField("merge") else None,
        indexes={name: index_of(index) for name, index in sorted(it.indexes.by_name.items())},
    )


def _region_change(message: policy_pb2.RegionChange) -> RegionChange:
    keys, size = (getattr(message, name) if message.HasField(name) else None for name in ("keys", "bytes"))
    return RegionChange(message.region, decode.name_of(policy_pb2.RegionEffect, message.effect), keys, size)


def change_of(reply: namespace_pb2.UpdateNamespaceResponse) -> PolicyChange:
    plan = reply.plan
    return PolicyChange(
        policy=policy_of(reply.namespace),
        version=reply.namespace.policy_version,
        etag=reply.namespace.etag,
        changed=reply.changed,
        steps=tuple(plan.steps),
        remaining_steps=reply.remaining_steps,
        regions=tuple(map(_region_change, plan.regions)),
        warnings=tuple(plan.warnings),
        needs_erase=plan.needs_erase,
        needs_move_home=plan.needs_move_home,
        needs_drop_indexes=plan.needs_drop_indexes,
        trials=tuple(Trial(it.setting, it.region, it.tried, it.failed, it.complete, it.summary) for it in plan.trials),
    )


def version_of(message: policy_pb2.PolicyVersion) -> PolicyVersion:
    is_failover = message.HasField("failover")
    return PolicyVersion(
        version=None if is_failover else message.version,
        policy=None if is_failover else policy_of(message),
        failover_from=message.failover.from_region if is_failover else None,
        user=message.user,
        region=message.region,
        time=decode.time(message.create_time),
        comment=message.comment,
    )


def status_of(reply: namespace_pb2.GetNamespaceStatusResponse) -> PolicyStatus:
    def progress(it: policy_pb2.RegionProgress) -> RegionProgress:
        stage = decode.name_of(policy_pb2.NamespaceStage, it.stage)
        return RegionProgress(it.version, stage, it.finished, it.excluded, tuple(it.waits_for))

    regions = {it.region: progress(it) for it in reply.regions}
    return PolicyStatus(reply.namespace.policy_version, reply.finished, regions, tuple(reply.not_confirmed))
