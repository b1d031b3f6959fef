"""What a client knows about one region: its nodes, their health, and the leaders and hosts of the shards. No I/O.

Invariants:
* A node that has failed is not preferred again until it has answered.
* Nodes of other regions are not used, although they may have taken an address of this one.
"""

from __future__ import annotations

import enum
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

import xxhash

from ._config import address_of
from ._proto.cluster_pb2 import GetClusterResponse
from .errors import InternalError, InvalidArgumentError, PreconditionError

T = TypeVar("T")
_SHARDS_MAX = 1024
# How long a node is avoided after a call has failed there, even if it answers other requests.
_AVOID_FOR = 1.0


def hash_tag(key: bytes) -> bytes:
    """The bytes between the first `{` and the next `}` if there are any, else the whole key."""
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return tag if tag and closed else key


def shard_of(key: bytes, shard_count: int) -> int:
    return xxhash.xxh3_64_intdigest(hash_tag(key)) * shard_count >> 64


def regroup(items: list[T], shard_count: int, key: Callable[[T], bytes]) -> list[list[T]]:
    """The items by shard, after the fewest doublings of the shards that separate any. Empty if no split does."""
    while 0 < shard_count <= _SHARDS_MAX:
        groups: dict[int, list[T]] = {}
        for item in items:
            groups.setdefault(shard_of(key(item), shard_count), []).append(item)
        if len(groups) > 1:
            return list(groups.values())
        shard_count *= 2
    return []


class _Rank(enum.IntEnum):
    ANSWERED = 0
    UNKNOWN = 1
    AVOIDED = 2
    FAILED = 3


@dataclass
class Expected:
    """The region to which the nodes must belong, for a client of several regions."""

    region: str
    cluster: dict[str, str]
    """Shared by the client's regions: the `id` that the first node has reported."""

    def check(self, reply: GetClusterResponse) -> None:
        if reply.region != self.region:
            raise InvalidArgumentError(f"the node belongs to region `{reply.region}`")
        expected = self.cluster.setdefault("id", reply.cluster_id)
        if reply.cluster_id != expected:
            raise InvalidArgumentError(f"the node belongs to cluster `{reply.cluster_id}`, but another to `{expected}`")


class Topology:
    """Safe to use from several threads."""

    def __init__(self, seeds: list[str], expected: Expected | None) -> None:
        self.seeds = seeds
        self.expected = expected
        self._lock = threading.RLock()
        # The last reply that has identified the region.
        self._identity: GetClusterResponse | None = None
        self._nodes: list[str] = []
        # For each shard, the term and the address of its leader.
        self._leaders: list[tuple[int, str | None]] = []
        # The hosts of each shard that not every node has.
        self._hosts: dict[int, list[str]] = {}
        self._ranks: dict[str, _Rank] = {}
        self._avoid_until: dict[str, float] = {}
        self._asked_at: dict[str, float] = {}
        self._confirmed: set[str] = set()
        self._turn = 0

    def replace_lock(self) -> None:
        """For a forked process, which lacks the thread that may hold the old one."""
        self._lock = threading.RLock()

    @property
    def shard_count(self) -> int:
        """0 until a node has answered."""
        return len(self._leaders)

    @property
    def founding_id(self) -> int:
        return self._identity.founding_id if self._identity else 0

    def merge(self, address: str, reply: GetClusterResponse) -> None:
        """Adds the reply of one node, or raises if the node belongs to another region."""
        if not 1 <= reply.shard_count <= _SHARDS_MAX:
            raise InternalError(f"unexpected reply: {reply.shard_count} shards")
        with self._lock:
            if self.expected:
                self._confirmed.discard(address)
                self.expected.check(reply)
                self._confirmed.add(address)
            self._check_identity(address, reply)
            if reply.founding_id:
                self._identity = reply
            if len(self._leaders) != reply.shard_count:
                self._leaders = [(0, None)] * reply.shard_count
            addresses = {node.node_id: address_of(node.client_address) for node in reply.nodes if node.client_address}
            for leader in reply.leaders:
                if leader.shard < len(self._leaders):
                    term, found = self._leaders[leader.shard][0], addresses.get(leader.leader_node_id)
                    if term < leader.term or (term == leader.term and found):
                        self._leaders[leader.shard] = (leader.term, found)
            self._nodes = list(addresses.values()) or self._nodes
            hosts = {it.shard: [addresses[node] for node in it.node_ids if node in addresses] for it in reply.hosts}
            self._hosts = {shard: found for shard, found in hosts.items() if len(found) < len(addresses)}

    def _check_identity(self, address: str, reply: GetClusterResponse) -> None:
        known = self._identity
        if known is None or known.founding_id == reply.founding_id:
            return
        # A region that has lost its data and was admitted again has a new incarnation. Only one of its own nodes
        # can report that: a seed may belong to a region that was restored from the same backup.
        is_same = (known.cluster_id, known.region) == (reply.cluster_id, reply.region)
        if not (is_same and reply.founding_id and known.incarnation < reply.incarnation and address in self._nodes):
            raise PreconditionError(
                f"the node belongs to region `{reply.region}` of cluster `{reply.cluster_id}`, but the client has "
                f"connected to region `{known.region}` of cluster `{known.cluster_id}`, which may have been created "
                "again since",
                reason="WRONG_REGION",
            )

    def known_nodes(self) -> list[str]:
        """The nodes of the last reply, leaders that redirects have named since, and the seeds."""
        with self._lock:
            leaders = [address for _, address in self._leaders if address]
            return list(dict.fromkeys(self._nodes + leaders + self.seeds))

    def has_new_node(self) -> bool:
        return any(address not in self._ranks for address in self._nodes)

    def leader_of(self, key: bytes) -> str | None:
        """The leader of the key's shard, unless it is unknown or avoided."""
        leaders = self._leaders
        address = leaders[shard_of(key, len(leaders))][1] if leaders else None
        return address if address and self.is_usable(address) else None

    def set_leader(self, key: bytes, address: str | None) -> None:
        with self._lock:
            shard = shard_of(key, len(self._leaders))
            self._leaders[shard] = (self._leaders[shard][0], address)

    def host_of(self, keys: Sequence[bytes]) -> str | None:
        """The best nodes that host the shards of all keys, in turn. `None` if no node is better than any other."""
        with self._lock:
            shards = {shard_of(key, len(self._leaders)) for key in keys}
            lists = [self._hosts[shard] for shard in shards if shard in self._hosts]
            common = [it for it in lists[0] if all(it in hosts for hosts in lists)] if lists else []
            usable = [it for it in common if self.is_usable(it)]
            return self._best(usable) if usable else None

    def hosts_of(self, keys: Sequence[bytes]) -> list[str | None]:
        """For each key, the host by which a batch is split. The keys of one shard stay together."""
        with self._lock:
            shards = [shard_of(key, len(self._leaders)) for key in keys]
            chosen: dict[int, str | None] = {}
            for key, shard in zip(keys, shards, strict=True):
                if shard in self._hosts and shard not in chosen:
                    used = next((it for it in chosen.values() if it in self._hosts[shard]), None)
                    chosen[shard] = used or self.host_of([key])
            first = next(iter(chosen.values()), None)
            return [chosen.get(shard, first) for shard in shards]

    def any_node(self) -> str:
        with self._lock:
            nodes = self.known_nodes()
            if self.expected:
                # A seed that is listed under the wrong region must not get keys.
                nodes = [it for it in nodes if it in self._nodes or it in self._confirmed] or nodes
            return self._best(nodes)

    def _best(self, nodes: list[str]) -> str:
        """The addresses that rank best, in turn."""
        ranks = {address: self._rank(address) for address in nodes}
        lowest = min(ranks.values())
        best = [address for address in nodes if ranks[address] == lowest]
        self._turn += 1
        return best[self._turn % len(best)]

    def _rank(self, address: str) -> _Rank:
        rank = self._ranks.get(address, _Rank.UNKNOWN)
        return max(rank, _Rank.AVOIDED) if time.monotonic() < self._avoid_until.get(address, 0) else rank

    def is_usable(self, address: str) -> bool:
        return self._rank(address) <= _Rank.UNKNOWN

    def call_succeeded(self, address: str) -> None:
        self._ranks[address] = _Rank.ANSWERED
        self._asked_at[address] = time.monotonic()
        self._avoid_until.pop(address, None)

    def call_failed(self, address: str) -> None:
        self._ranks[address] = _Rank.FAILED
        self._avoid_until[address] = time.monotonic() + _AVOID_FOR

    def refreshed(self, address: str, asked_at: float, has_answered: bool) -> None:
        """Ignores an outcome if a later request has had one. The earlier may have waited on a dead connection."""
        with self._lock:
            if self._asked_at.get(address, asked_at) <= asked_at:
                self._asked_at[address] = asked_at
                self._ranks[address] = _Rank.ANSWERED if has_answered else _Rank.FAILED

    def note_late(self, address: str) -> None:
        """Records that other nodes have answered a request, and this one has not yet."""
        self._ranks[address] = max(self._ranks.get(address, _Rank.UNKNOWN), _Rank.UNKNOWN)
