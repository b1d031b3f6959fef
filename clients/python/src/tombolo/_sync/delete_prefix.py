# Generated from _async/delete_prefix.py by generate.py. Do not edit.
"""Deletes the keys with a prefix, in steps that the server takes."""

from __future__ import annotations

from .. import _methods as methods
from .._placement import Need, Purpose
from .._proto import kv_pb2
from .._types import Deletion
from ..errors import TomboloError
from .calls import call
from .scope import Scope


def delete_prefix(scope: Scope, prefix: bytes, dry_run: bool) -> Deletion:
    """An empty prefix stands for all keys."""
    request = kv_pb2.DeletePrefixRequest(namespace=scope.namespace, prefix=prefix, all=not prefix, dry_run=dry_run)
    request.client_number = scope.request_ids.next().client
    deleted = kept = 0
    next_key = b""
    while True:
        writes = bool(next_key)
        key = next_key or prefix
        request.session_token = token = scope.read_token()
        trip = scope.trip(Purpose(Need.WRITE if writes else Need.LATEST, key))
        method = methods.DELETE_PREFIX if writes else methods.FIND_PREFIX
        try:
            reply = call(trip, method, request, key=key, forward=True, may_wait=writes)
        except TomboloError as error:
            scope.observe_error(token, error)
            raise
        scope.observe(token, reply)
        deleted += reply.deleted
        kept += reply.kept
        if not reply.page_token:
            return Deletion(deleted, kept)
        request.page_token = reply.page_token
        next_key = reply.next_key
