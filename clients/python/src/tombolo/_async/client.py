"""The client, and its handles for namespaces."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from time import monotonic
from typing import Literal, TypeVar

from typing_extensions import Unpack

from .. import _admin as admin
from .. import _encode as encode
from .. import _methods as methods
from .._admin import ClusterInfo, NamespaceInfo, Rule, SplitStatus
from .._batch import Batch
from .._config import TLS, Config, Endpoints, File, log
from .._ledger import History
from .._placement import Need, Purpose
from .._policy import Elsewhere, Homes, MoreSettings
from .._proto import cluster_pb2, kv_pb2, namespace_pb2, overview_pb2, watch_pb2
from .._session import Session
from .._types import Consistency, Data, Deletion, Duration, RequestId
from ..errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    OutcomeUnknownError,
    PreconditionError,
    UnavailableError,
)
from .bulk import BulkWriter, write_all
from .calls import Trip, call
from .conflicts import Conflicts, read_history
from .delete_prefix import delete_prefix
from .io import Runtime
from .keys import Keys
from .lock import Lock
from .mirror import Mirror, open_mirror
from .policy import NamespacePolicy
from .regions import Regions
from .router import Router
from .scope import Scope
from .touch import touch
from .transaction import Transaction, run
from .watch import Watch

T = TypeVar("T")
_ORIGINS = {None: None, "local": watch_pb2.ORIGIN_FILTER_LOCAL, "remote": watch_pb2.ORIGIN_FILTER_REMOTE}


class Namespace(Keys):
    """A handle for one namespace. It is cheap, and shares the connections of its client."""

    @property
    def name(self) -> str:
        return self._scope.namespace

    def __repr__(self) -> str:
        return f"<tombolo.{type(self).__name__} {self.name!r}>"

    def namespace(self, name: str) -> Namespace:
        """Another namespace, with the same session and defaults. Does not check that it exists."""
        return Namespace(replace(self._scope, namespace=name))

    def with_session(self, session: Session | None) -> Namespace:
        """A handle whose calls run in this session."""
        return Namespace(replace(self._scope, session=session))

    def with_options(self, *, consistency: Consistency | None = None, timeout: Duration | None = None) -> Namespace:
        """A handle with other defaults."""
        if consistency is None:
            consistency = self._scope.consistency
        else:
            encode.consistency(consistency)
        return Namespace(replace(self._scope, consistency=consistency, default_timeout=self._scope.timeout(timeout)))

    def in_region(self, region: str) -> Namespace:
        """A handle that uses only one of the client's `regions`."""
        return Namespace(replace(self._scope, router=self._router_of(region), regions=None))

    def _router_of(self, region: str | None) -> Router:
        scope = self._scope
        if region is None or (scope.router.topology.expected and scope.router.topology.expected.region == region):
            return scope.router
        if scope.regions is None or region not in scope.regions.routers:
            raise InvalidArgumentError(f"region `{region}` is not one of the `regions` of this handle")
        return scope.regions.routers[region]

    def new_request_id(self) -> RequestId:
        """An id for a write that another process may have to repeat. Other writes get their own."""
        return self._scope.request_ids.next()

    async def info(self) -> NamespaceInfo:
        """The namespace's rule and policy."""
        return await self._scope.info()

    @property
    def policy(self) -> NamespacePolicy:
        """Reads and changes the namespace's policy."""
        return NamespacePolicy(self._scope)

    async def put_many(
        self,
        items: Mapping[str, Data] | Mapping[bytes, Data] | Iterable[tuple[Data, Data]],
        *,
        ttl: Duration | None = None,
    ) -> None:
        """Stores values in any shards. It is not atomic: `BulkWriteError` lists the puts that have failed."""
        batch = Batch()
        for key, value in items.items() if isinstance(items, Mapping) else items:
            batch.put(key, value, ttl=ttl)
        await write_all(self._scope, list(enumerate(batch._writes)))

    async def transaction(
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: Duration | None = None, ack_regions: int = 0
    ) -> T:
        """Calls `function`, commits its writes if no key that it has read has changed, and returns its result.

        After a conflict it calls `function` again, so that must have no other effects. An exception writes nothing.
        """
        return await run(self._scope, function, self._scope.timeout(timeout), ack_regions)

    def bulk_writer(self) -> BulkWriter:
        """Writes any number of keys with bounded memory, at a lower cost for each than single calls."""
        return BulkWriter(self._scope)

    async def touch(self, key: Data, ttl: Duration, *, force: bool = False, ack_regions: int = 0) -> bool:
        """Makes a value or counter expire `ttl` from now. Returns false if it is absent; may raise `SiblingsError`.

        Under `siblings` and `json`, it can revive what another region deletes concurrently, so it then needs `force`.
        """
        return await touch(self._scope, encode.data(key), encode.seconds(ttl, "ttl"), force, ack_regions)

    async def delete_prefix(self, prefix: Data, *, dry_run: bool = False) -> Deletion:
        """Deletes the keys with a prefix, but no concurrent write. It is not atomic: after an error, run it again."""
        if not (start := encode.data(prefix, "a prefix")):
            raise InvalidArgumentError("the prefix is empty; `delete_all` deletes all keys")
        return await delete_prefix(self._scope, start, dry_run)

    async def delete_all(self, *, dry_run: bool = False) -> Deletion:
        """Like `delete_prefix`, for all keys of the namespace."""
        return await delete_prefix(self._scope, b"", dry_run)

    def watch(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data | None = None,
        snapshot: bool = False,
        resume: bytes | None = None,
        origin: Literal["local", "remote"] | None = None,
        origin_regions: Iterable[str] = (),
        previous: bool = False,
        reset_at_splits: bool = False,
        checkpoints: bool = False,
        checkpoint_interval: Duration = 10,
        give_up_after: Duration | None = None,
    ) -> Watch:
        """Follows the changes of a range of keys: each at least once, and those of one key in causal order.

        The watch continues after the token `resume` if there is one, else begins with the present state if `snapshot`
        is set, else with the next change. It outlasts an outage, unless that is longer than `give_up_after`.
        When a shard splits, its changes continue in the children; `reset_at_splits` sends snapshots of these instead.
        """
        if origin not in _ORIGINS:
            raise InvalidArgumentError(f"`origin` must be 'local' or 'remote', not {origin!r}; see `origin_regions`")
        request = watch_pb2.WatchRequest(
            namespace=self.name,
            origin_filter=_ORIGINS[origin],
            origin_regions=[origin_regions] if isinstance(origin_regions, str) else origin_regions,
            previous=previous,
            continue_at_splits=not reset_at_splits,
            checkpoint_interval=encode.duration(checkpoint_interval, "checkpoint_interval"),
        )
        request.prefix, request.start_key, request.end_key = encode.key_range(prefix, start, end)
        if resume:
            request.resume_token = resume
        elif snapshot:
            request.snapshot.SetInParent()
        limit = float("inf") if give_up_after is None else encode.timeout(give_up_after, "give_up_after")
        return Watch(self._scope, request, checkpoints, limit)

    async def mirror(self, prefix: Data = b"", *, saved: str | None = None, timeout: Duration | None = None) -> Mirror:
        """A local copy of the keys with a prefix, which follows their changes. The rule must be `lww`.

        It returns after the first snapshot, and `timeout` limits the wait for each part of that. With `saved`, the
        result of `Mirror.save`, it returns at once with those values, and catches up in the background.
        """
        scope = replace(self._scope, default_timeout=self._scope.timeout(timeout))
        return await open_mirror(scope, encode.data(prefix, "a prefix"), saved)

    def lock(
        self,
        name: Data,
        *,
        ttl: Duration = 30,
        wait: Duration | None = None,
        holder: str | None = None,
        global_: bool = False,
        regional: bool = False,
    ) -> Lock:
        """A lock with a fencing number. The rule must be `lww` or `siblings`.

        `ttl` is how long it outlasts a holder that has crashed, `wait` limits the wait for it, and `holder` describes
        this process to others that wait.

        If several regions hold the namespace, name the scope. With `global_`, the lock holds across regions, and the
        namespace needs a home. With `regional`, it excludes only the clients of one region: with several, the first.
        """
        key = encode.data(name, "the name of a lock")
        return Lock(self._scope, key, ttl, wait, holder, is_global=global_, is_regional=regional)

    @property
    def conflicts(self) -> Conflicts:
        return Conflicts(self._scope)

    async def history(self, key: Data, *, limit: int = 100, value_bytes: int = 4096) -> History:
        """Who has written a key, and what has become of each write. Values are cut after `value_bytes`."""
        value_bytes = encode.integer(value_bytes, "value_bytes", lowest=1)
        return await read_history(self._scope, encode.data(key), limit, value_bytes)

    async def await_replication(self, regions: int = 1, *, timeout: Duration | None = None) -> list[str]:
        """Waits until this many other regions have what the session has seen of the namespace, and returns which."""
        self._session()
        request = kv_pb2.AwaitReplicationRequest(
            namespace=self.name, session_token=self._scope.read_token(), regions=encode.integer(regions, "regions")
        )
        trip = self._scope.trip(Purpose(Need.LATEST), timeout, has_keys=False)
        return list((await call(trip, methods.AWAIT_REPLICATION, request, may_wait=True)).regions)

    async def forget_session(self) -> None:
        """Gives up the session's guarantees for this namespace, and keeps those for the others.

        After a forced failover, this ends the `SESSION_NOT_CAUGHT_UP` of a session that has seen a late write.
        """
        session, until = self._session(), monotonic() + self._scope.timeout()
        forget = [(await self.info()).id]
        while (time_left := until - monotonic()) > 0:
            sent = session.token
            if not sent or session._replace(sent, await self._scope.trim(sent, forget, time_left)):
                return
        raise PreconditionError("other calls changed the session during every attempt", reason="SESSION_BUSY")

    def _session(self) -> Session:
        if self._scope.session is None:
            raise InvalidArgumentError("this call needs a session: see `with_session`")
        return self._scope.session


class Client(Namespace):
    """A connection to a cluster, and the handle for one of its namespaces. It connects at its first call.

    `endpoints` are nodes of one region, as `HOST:PORT`; one that answers is enough. `regions` instead has the
    endpoints of several regions, in the order of preference, and lets calls fail over between them.

    `timeout` limits a call with all its attempts, `attempt_timeout` the wait for one node before another is tried,
    and `connect_timeout` the opening of a connection.
    """

    def __init__(
        self,
        endpoints: Endpoints | None = None,
        *,
        regions: Mapping[str, Endpoints] | None = None,
        namespace: str = "default",
        tls: TLS | None = None,
        token: str | None = None,
        token_file: File | None = None,
        timeout: Duration = 5,
        attempt_timeout: Duration = 2,
        connect_timeout: Duration = 1,
    ) -> None:
        config = Config(
            timeout=encode.timeout(timeout),
            attempt_timeout=encode.timeout(attempt_timeout, "attempt_timeout"),
            connect_timeout=encode.timeout(connect_timeout, "connect_timeout"),
            tls=tls,
            token=token,
            token_file=token_file,
        )
        runtime, several = Runtime(), None
        if endpoints is not None and regions is None:
            router = Router(runtime, config, config.seeds(endpoints))
        elif regions is not None and endpoints is None:
            several = Regions(runtime, config, regions)
            router = several.routers[several.names[0]]
        else:
            raise InvalidArgumentError("pass either `endpoints`, such as 'localhost:7101', or `regions`")
        super().__init__(Scope(router, several, encode.RequestIds(), namespace, config.timeout))

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Calls and watches end with an error, and locks are left to expire."""
        await self._scope.router.runtime.close()

    def _admin(self, region: str | None = None, timeout: Duration | None = None) -> Trip:
        return Trip(self._router_of(region), self._scope.timeout(timeout))

    async def cluster(self, *, region: str | None = None) -> ClusterInfo:
        """The nodes and leaders of a region. Like the calls below, it uses the first region unless told another."""
        return admin.cluster_info(await call(self._admin(region), methods.GET_CLUSTER, cluster_pb2.GetClusterRequest()))

    async def split_shards(self, count: int, *, dry_run: bool = False, region: str | None = None) -> int:
        """Begins to double the shards of all regions up to `count`, which cannot be undone. Returns the old number."""
        if not 0 < count < 2**32:
            raise InvalidArgumentError(f"a cluster cannot have {count} shards")
        request = cluster_pb2.SplitShardsRequest(count=count, dry_run=dry_run)
        return (await call(self._admin(region), methods.SPLIT_SHARDS, request)).previous_count

    async def split_status(self, *, region: str | None = None) -> SplitStatus:
        return admin.split_status(await call(self._admin(region), methods.GET_SPLIT, overview_pb2.GetSplitRequest()))

    async def list_namespaces(self, *, region: str | None = None) -> list[NamespaceInfo]:
        request, found = namespace_pb2.ListNamespacesRequest(page_size=1000), list[NamespaceInfo]()
        while True:
            reply = await call(self._admin(region), methods.LIST_NAMESPACES, request)
            found.extend(map(admin.namespace_info, reply.namespaces))
            if not reply.next_page_token:
                return found
            request.page_token = reply.next_page_token

    async def create_namespace(
        self,
        name: str,
        rule: Rule = "lww",
        *,
        hold: Duration | None = None,
        holders: Iterable[str] | None = None,
        home: Homes | None = None,
        elsewhere: Elsewhere = "forward",
        exist_ok: bool = False,
        ack_regions: int = 0,
        request_id: RequestId | None = None,
        timeout: Duration | None = None,
        region: str | None = None,
        **settings: Unpack[MoreSettings],
    ) -> Namespace:
        """Creates a namespace, and returns its handle.

        `holders` are the only regions that get its data. `home` is the only region that writes it, or one for each
        prefix of keys. It also takes the other `Settings` of a policy, such as `schema` and `default_ttl`.

        With `exist_ok`, a namespace may exist, but only with the same rule, hold, holders and homes, and with the other
        settings that are given. Then one region is enough, so a program also starts while the catalog's home is down.
        """
        refuses = None if elsewhere == "forward" else elsewhere
        basics = {"hold": hold, "holders": holders, "home": home, "elsewhere": refuses}
        definition = admin.definition(name, rule, {**basics, **settings})
        if exist_ok:
            # Only a creation needs the catalog's home.
            with contextlib.suppress(NotFoundError):
                return await self._existing(definition, settings, region, timeout)
        if region is None and (regions := self._scope.regions):
            region = min(regions.names, key=regions.is_down)
        request = namespace_pb2.CreateNamespaceRequest(
            namespace=definition, ack_regions=encode.integer(ack_regions, "ack_regions")
        )
        try:
            trip = self._admin(region, timeout)
            reply = await self._scope.once(trip, methods.CREATE_NAMESPACE, request, request_id, may_wait=True)
        except AlreadyExistsError:
            if not exist_ok:
                raise
            return await self._existing(definition, settings, region, timeout)
        for warning in reply.plan.warnings:
            log.warning("namespace %s: %s", name, warning)
        return self.namespace(name)

    async def _existing(
        self, definition: namespace_pb2.Namespace, settings: MoreSettings, region: str | None, timeout: Duration | None
    ) -> Namespace:
        """Raises unless the namespace exists with this definition."""
        name = definition.name
        scope = replace(self._scope, namespace=name, default_timeout=self._scope.timeout(timeout))
        found = await scope.info()
        differs = not admin.is_defined_as(found, definition)
        differs |= definition.HasField("policy") and found.policy_version == 0
        if not differs and any(it is not None for it in settings.values()):
            # Only the catalog's home can compare a file with a hash.
            if region is None and scope.regions:
                region = min(scope.regions.names, key=scope.regions.is_down)
            try:
                policy = NamespacePolicy(replace(scope, router=self._router_of(region)))
                differs = (await policy.update(dry_run=True, **settings)).changed
            except (UnavailableError, OutcomeUnknownError) as error:
                log.warning("namespace %s exists, but its settings could not be compared: %s", name, error)
        if differs:
            message = f"namespace `{name}` already exists, with another rule, hold or policy"
            raise AlreadyExistsError(message, code="ALREADY_EXISTS", reason="NAMESPACE_EXISTS")
        return self.namespace(name)

    async def delete_namespace(self, name: str, *, etag: str | None = None, region: str | None = None) -> None:
        """Deletes a namespace and its keys in every region; with `etag`, only if it has not changed."""
        request = namespace_pb2.DeleteNamespaceRequest(name=name, etag=etag)
        await call(self._admin(region), methods.DELETE_NAMESPACE, request)
