# Generated from _async/policy.py by generate.py. Do not edit.
"""Reads and changes the policy of one namespace."""

from __future__ import annotations

from time import monotonic
from typing import Any

from typing_extensions import Unpack

from .. import _encode as encode
from .. import _methods as methods
from .. import _policy as policy
from .._index import Index, IndexStatus, index_status
from .._policy import Attachment, ChangeOptions, Policy, PolicyChange, PolicyStatus, PolicyVersion, Update
from .._proto import namespace_pb2, policy_pb2
from .._types import Duration, RequestId
from ..errors import DeadlineExceededError, InvalidArgumentError, NotFoundError
from .calls import Trip, call
from .regions import read_namespace
from .scope import Scope

_POLL_INTERVAL = 0.2


class NamespacePolicy:
    """The policy of a namespace. With several regions, its calls use the first.

    A change returns when its version is written. The regions then carry it out; `wait` waits for that.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    def _trip(self, timeout: Duration | None = None) -> Trip:
        return Trip(self._scope.router, self._scope.timeout(timeout))

    def get(self) -> Policy:
        """The settings in force; the defaults if the namespace has no policy."""
        return (read_namespace(self._scope.router, self._scope.namespace, self._scope.timeout())).policy

    def update(self, **arguments: Unpack[Update]) -> PolicyChange:
        """Changes the given `Settings`, and keeps the others. `None` resets one. Also takes `ChangeOptions`."""
        settings: dict[str, Any] = dict(arguments)
        options = {name: settings.pop(name) for name in ChangeOptions.__optional_keys__ if name in settings}
        # An empty mask would replace the whole policy.
        if not settings:
            raise InvalidArgumentError("pass a setting to change, such as `default_ttl`")
        wanted, paths = policy.with_settings(self._scope.namespace, settings)
        return self._change(wanted, paths, **options)

    def rollback(self, version: int, **options: Unpack[ChangeOptions]) -> PolicyChange:
        """Writes a new version with all settings of an earlier one, also its holders."""
        name, number = self._scope.namespace, encode.integer(version, "version", lowest=1, bits=64)
        found = [it for it in self._versions() if it.version == number and it.HasField("policy")]
        if not found:
            raise NotFoundError(f"namespace `{name}` has no version {number}; `history` lists them")
        hold = found[0].hold if found[0].HasField("hold") else None
        options["comment"] = options.get("comment") or f"rollback to version {number}"
        wanted = namespace_pb2.Namespace(name=name, policy=found[0].policy, hold=hold)
        # Without a value, the present one would stay.
        wanted.policy.require_encryption = found[0].policy.require_encryption
        wanted.policy.replication.max_lag.SetInParent()
        wanted.policy.indexes.SetInParent()
        return self._change(wanted, ["policy", "hold"], **options)

    def create_index(self, name: str, index: Index, **options: Unpack[ChangeOptions]) -> PolicyChange:
        """Adds a secondary index. Repeating that changes nothing. Its queries wait until the region has built it."""
        wanted, _ = policy.with_settings(self._scope.namespace, {"indexes": {name: index}})
        return self._change(wanted, [f"policy.indexes.{name}"], **options)

    def drop_index(self, name: str, **options: Unpack[ChangeOptions]) -> PolicyChange:
        """Removes a secondary index, if it exists."""
        options["drop_indexes"] = True
        wanted = namespace_pb2.Namespace(name=self._scope.namespace)
        return self._change(wanted, [f"policy.indexes.{name}"], **options)

    def list_indexes(self) -> list[IndexStatus]:
        """The secondary indexes in order of their names, and how far the region has built them."""
        request = namespace_pb2.ListIndexesRequest(name=self._scope.namespace)
        return [index_status(it) for it in (call(self._trip(), methods.LIST_INDEXES, request)).indexes]

    def _change(
        self,
        wanted: namespace_pb2.Namespace,
        paths: list[str],
        *,
        dry_run: bool = False,
        etag: str | None = None,
        comment: str | None = None,
        erase: bool = False,
        move_home: bool = False,
        drop_indexes: bool = False,
        keep_deadlines: bool = False,
        stepwise: bool = False,
        request_id: RequestId | None = None,
        timeout: Duration | None = None,
    ) -> PolicyChange:
        wanted.etag = etag or ""
        request = namespace_pb2.UpdateNamespaceRequest(
            namespace=wanted,
            update_mask={"paths": paths},
            validate_only=dry_run,
            comment=comment,
            erase=erase,
            move_home=move_home,
            drop_indexes=drop_indexes,
            keep_deadlines=keep_deadlines,
            stepwise=stepwise,
        )
        trip = self._trip(timeout)
        if dry_run:
            reply = call(trip, methods.PLAN_UPDATE, request, may_wait=True)
        else:
            reply = self._scope.once(trip, methods.UPDATE_NAMESPACE, request, request_id, may_wait=True)
        return policy.change_of(reply)

    def fail_over(
        self,
        *,
        from_region: str | None = None,
        dry_run: bool = False,
        etag: str | None = None,
        comment: str | None = None,
        request_id: RequestId | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Makes this handle's region the home without the consent of the old one, whose last writes it may lack.

        `from_region` is the home to replace, if there are several. Returns false if the region is an open home already.
        """
        request = namespace_pb2.FailOverRequest(
            name=self._scope.namespace, from_region=from_region, validate_only=dry_run, etag=etag, comment=comment
        )
        trip = self._trip(timeout)
        return (self._scope.once(trip, methods.FAIL_OVER, request, request_id, may_wait=True)).changed

    def reclaim(
        self,
        region: str,
        *,
        heir: str | None = None,
        dry_run: bool = False,
        etag: str | None = None,
        comment: str | None = None,
        request_id: RequestId | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Gives the rights that a fenced, removed or recovered region had in bounded counters to a holder.

        What the region has sold without replicating it can be sold again. Returns false if the rights have an heir.
        """
        request = namespace_pb2.ReclaimRightsRequest(
            name=self._scope.namespace,
            region=region,
            heir_region=heir,
            validate_only=dry_run,
            etag=etag,
            comment=comment,
        )
        trip = self._trip(timeout)
        return (self._scope.once(trip, methods.RECLAIM_RIGHTS, request, request_id, may_wait=True)).changed

    def history(self) -> list[PolicyVersion]:
        """The versions and failovers, newest first."""
        return [policy.version_of(it) for it in self._versions()]

    def _versions(self) -> list[policy_pb2.PolicyVersion]:
        request = namespace_pb2.ListPolicyVersionsRequest(name=self._scope.namespace)
        found: list[policy_pb2.PolicyVersion] = []
        while True:
            reply = call(self._trip(), methods.LIST_POLICY_VERSIONS, request)
            found.extend(reply.versions)
            if not reply.next_page_token:
                return found
            request.page_token = reply.next_page_token

    def attachment(self, attachment: Attachment) -> bytes:
        """The content of a policy's `schema` or `merge`."""
        if not isinstance(attachment, Attachment):
            raise TypeError(f"expected the `schema` or `merge` of a policy, not {type(attachment).__name__}")
        request = namespace_pb2.GetAttachmentRequest(name=self._scope.namespace, hash=attachment.hash)
        return (call(self._trip(), methods.GET_ATTACHMENT, request)).attachment.content

    def status(self) -> PolicyStatus:
        request = namespace_pb2.GetNamespaceStatusRequest(name=self._scope.namespace)
        return policy.status_of(call(self._trip(), methods.GET_NAMESPACE_STATUS, request))

    def wait(self, timeout: Duration = 3600) -> PolicyStatus:
        """Waits until all regions have carried out the policy. They continue after a `DeadlineExceededError`."""
        until = monotonic() + encode.seconds(timeout, "timeout")
        while not (status := self.status()).finished:
            if until <= monotonic():
                waits = [f"; in {name}, for {what}" for name, it in status.regions.items() for what in it.waits_for]
                name = self._scope.namespace
                raise DeadlineExceededError(f"the regions have not finished the policy of `{name}`{''.join(waits)}")
            self._scope.router.runtime.sleep(_POLL_INTERVAL)
        return status
