"""The client for Tombolo, a multi-master key-value database.

    with tombolo.Client("localhost:7101") as db:
        db.put("greeting", "hello")
        db.get("greeting")  # b'hello'

`tombolo.asyncio.Client` has the same methods, as coroutines.
"""

from . import asyncio as asyncio
from ._admin import ClusterInfo, NamespaceInfo, Rule
from ._batch import Batch, Operations
from ._config import TLS
from ._events import Change, Checkpoint, ConcurrentWrites, Element, Event, Previous, Reset, SnapshotDone, SnapshotEntry
from ._ledger import Conflict, ConflictDetail, ConflictStats, History, HistoryWrite, Review
from ._session import Session
from ._sync.client import Client, Namespace
from ._sync.conflicts import Conflicts
from ._sync.lock import Lock
from ._sync.watch import Watch
from ._types import (
    CommitResult,
    Consistency,
    Data,
    Dot,
    Duration,
    Entry,
    Field,
    Listing,
    ReadOptions,
    RequestId,
    Value,
    Version,
    WriteOptions,
    WriteResult,
)
from ._version import __version__
from .errors import (
    AccessDeniedError,
    AlreadyExistsError,
    ClosedError,
    ConflictMovedError,
    CounterInsufficientError,
    DeadlineExceededError,
    InternalError,
    InvalidArgumentError,
    LockHeldError,
    LockLostError,
    NotFoundError,
    NotHolderError,
    NotHomeError,
    OutcomeUnknownError,
    PreconditionError,
    ReplicationPendingError,
    SiblingsError,
    TomboloError,
    TypeMismatchError,
    UnavailableError,
)

__all__ = [
    "TLS",
    "AccessDeniedError",
    "AlreadyExistsError",
    "Batch",
    "Change",
    "Checkpoint",
    "Client",
    "ClosedError",
    "ClusterInfo",
    "CommitResult",
    "ConcurrentWrites",
    "Conflict",
    "ConflictDetail",
    "ConflictMovedError",
    "ConflictStats",
    "Conflicts",
    "Consistency",
    "CounterInsufficientError",
    "Data",
    "DeadlineExceededError",
    "Dot",
    "Duration",
    "Element",
    "Entry",
    "Event",
    "Field",
    "History",
    "HistoryWrite",
    "InternalError",
    "InvalidArgumentError",
    "Listing",
    "Lock",
    "LockHeldError",
    "LockLostError",
    "Namespace",
    "NamespaceInfo",
    "NotFoundError",
    "NotHolderError",
    "NotHomeError",
    "Operations",
    "OutcomeUnknownError",
    "PreconditionError",
    "Previous",
    "ReadOptions",
    "ReplicationPendingError",
    "RequestId",
    "Reset",
    "Review",
    "Rule",
    "Session",
    "SiblingsError",
    "SnapshotDone",
    "SnapshotEntry",
    "TomboloError",
    "TypeMismatchError",
    "UnavailableError",
    "Value",
    "Version",
    "Watch",
    "WriteOptions",
    "WriteResult",
    "__version__",
]
