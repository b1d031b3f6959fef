"""The descriptions of namespaces and of a region."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal, TypeAlias, get_args

from . import _decode as decode
from . import _encode as encode
from ._proto import cluster_pb2, namespace_pb2, policy_pb2
from ._types import Duration
from .errors import InvalidArgumentError

Rule: TypeAlias = Literal["lww", "siblings", "counter", "bounded", "set", "map", "flag", "max", "min"]
Elsewhere: TypeAlias = Literal["forward", "refuse"]
Homes: TypeAlias = str | Mapping[str, str] | Mapping[bytes, str]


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


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """One region, as one of its nodes sees it."""

    cluster_id: str
    region: str
    version: str
    nodes: dict[int, str]
    """The address of each node, by its number."""
    leaders: tuple[int | None, ...]
    """The node that leads each shard."""


def namespace_info(message: namespace_pb2.Namespace) -> NamespaceInfo:
    policy = message.policy
    return NamespaceInfo(
        name=message.name,
        id=message.id,
        rule=decode.name_of(namespace_pb2.Rule, message.rule),
        hold=message.hold.ToTimedelta() if message.HasField("hold") else None,
        holders=tuple(policy.regions.names) if policy.HasField("regions") and not policy.regions.all else None,
        homes={home.prefix: home.region for home in policy.writes.homes},
        elsewhere="refuse" if policy.writes.elsewhere == policy_pb2.ELSEWHERE_REFUSE else "forward",
        policy_version=message.policy_version,
        etag=message.etag,
        create_time=decode.time(message.create_time),
    )


def cluster_info(reply: cluster_pb2.GetClusterResponse) -> ClusterInfo:
    nodes = {node.node_id: node.client_address for node in reply.nodes}
    leaders = tuple(leader.leader_node_id or None for leader in reply.leaders)
    return ClusterInfo(reply.cluster_id, reply.region, reply.version, nodes, leaders)


def definition(
    name: str,
    rule: Rule,
    hold: Duration | None,
    holders: Iterable[str] | None,
    home: Homes | None,
    elsewhere: Elsewhere,
) -> namespace_pb2.Namespace:
    if rule not in get_args(Rule):
        raise InvalidArgumentError(f"the rule must be one of {', '.join(get_args(Rule))}, not {rule!r}")
    if elsewhere not in get_args(Elsewhere) or (elsewhere == "refuse" and home is None):
        raise InvalidArgumentError("`elsewhere` must be 'forward', or 'refuse' with a `home`")
    message = namespace_pb2.Namespace(name=name, rule=f"RULE_{rule.upper()}")
    if hold is not None:
        message.hold.CopyFrom(encode.duration(hold, "hold"))
    if holders is not None:
        message.policy.regions.SetInParent()
        message.policy.regions.names.extend([holders] if isinstance(holders, str) else holders)
    if home is not None:
        message.policy.regions.all = holders is None
        homes: Iterable[tuple[str | bytes, str]] = [("", home)] if isinstance(home, str) else home.items()
        listed = [policy_pb2.Home(prefix=encode.data(prefix, "a prefix"), region=region) for prefix, region in homes]
        message.policy.writes.CopyFrom(policy_pb2.Writes(homes=listed, elsewhere=f"ELSEWHERE_{elsewhere.upper()}"))
    return message


def is_defined_as(found: NamespaceInfo, message: namespace_pb2.Namespace) -> bool:
    def traits(info: NamespaceInfo) -> object:
        return info.rule, info.hold, info.holders and set(info.holders), info.homes, info.elsewhere

    return traits(found) == traits(namespace_info(message))
