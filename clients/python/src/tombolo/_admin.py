"""The descriptions of namespaces and of a region."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal, TypeAlias, get_args

from . import _decode as decode
from ._policy import Elsewhere, Policy, policy_of, with_settings
from ._proto import cluster_pb2, namespace_pb2, overview_pb2
from .errors import InvalidArgumentError

Rule: TypeAlias = Literal["lww", "siblings", "json", "counter", "bounded", "set", "map", "flag", "max", "min"]


@dataclass(frozen=True, slots=True)
class NamespaceInfo:
    name: str
    id: int
    rule: Rule
    hold: timedelta | None
    holders: tuple[str, ...] | None
    """`None` if every region holds the namespace."""
    homes: dict[bytes, str]
    """The only region that writes the keys with each prefix; empty if every holder writes."""
    elsewhere: Elsewhere
    """What another holder does with a write for a home."""
    policy_version: int
    etag: str
    create_time: datetime
    policy: Policy
    """All settings; the defaults if `policy_version` is 0."""


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """One region, as one of its nodes sees it."""

    cluster_id: str
    region: str
    version: str
    nodes: dict[int, str]
    """The address of each node, by its number."""
    leaders: tuple[int | None, ...]
    """The node that leads each shard, in order of the keys' hashes."""


@dataclass(frozen=True, slots=True)
class SplitStatus:
    """How far the regions have split their shards."""

    wanted: int
    finished: bool
    shards: dict[str, int | None]
    """The number in each region; `None` if it does not report."""
    waits_for: tuple[str, ...]


def namespace_info(message: namespace_pb2.Namespace) -> NamespaceInfo:
    policy = policy_of(message)
    return NamespaceInfo(
        name=message.name,
        id=message.id,
        rule=decode.name_of(namespace_pb2.Rule, message.rule),
        hold=policy.hold,
        holders=policy.holders,
        homes=policy.homes,
        elsewhere=policy.elsewhere,
        policy_version=message.policy_version,
        etag=message.etag,
        create_time=decode.time(message.create_time),
        policy=policy,
    )


def cluster_info(reply: cluster_pb2.GetClusterResponse) -> ClusterInfo:
    nodes = {node.node_id: node.client_address for node in reply.nodes}
    leaders = tuple(leader.leader_node_id or None for leader in reply.leaders)
    return ClusterInfo(reply.cluster_id, reply.region, reply.version, nodes, leaders)


def split_status(reply: overview_pb2.GetSplitResponse) -> SplitStatus:
    shards = {it.region: it.progress.shard_count or None for it in reply.regions}
    waits = {f"{it.region}: {one.waits_for}" for it in reply.regions for one in it.progress.shards if one.waits_for}
    waits |= {f"{it.region}: {it.error}" for it in reply.regions if it.error}
    return SplitStatus(reply.wanted_count, reply.finished, shards, tuple(sorted(waits)))


def definition(name: str, rule: Rule, settings: Mapping[str, object]) -> namespace_pb2.Namespace:
    if rule not in get_args(Rule):
        raise InvalidArgumentError(f"the rule must be one of {', '.join(get_args(Rule))}, not {rule!r}")
    if settings.get("elsewhere") is not None and settings.get("home") is None:
        raise InvalidArgumentError("`elsewhere` must be 'forward', or 'refuse' with a `home`")
    message, _ = with_settings(name, {key: it for key, it in settings.items() if key != "holders" or it is not None})
    message.rule = namespace_pb2.Rule.Value(f"RULE_{rule.upper()}")  # type: ignore[assignment]
    if message.HasField("policy") and settings.get("holders") is None:
        message.policy.regions.all = True
    return message


def is_defined_as(found: NamespaceInfo, message: namespace_pb2.Namespace) -> bool:
    def traits(info: NamespaceInfo) -> object:
        return info.rule, info.hold, info.holders and set(info.holders), info.homes, info.elsewhere

    return traits(found) == traits(namespace_info(message))
