"""Secondary indexes: their definitions, and the arguments and results of queries. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Literal, NamedTuple, TypeAlias

from . import _encode as encode
from ._decode import name_of
from ._proto import kv_pb2, namespace_pb2, policy_pb2
from ._types import Data, Entry, ReadOptions
from .errors import InvalidArgumentError

IndexValue: TypeAlias = str | int | float | Decimal | bool | None
"""The value of an indexed field. `None` is JSON's null, and a float has the digits that `put_json` writes."""

_BOUNDS = [("at_least", "greater_than"), ("at_most", "less_than")]


class QueryOptions(ReadOptions, total=False):
    """The bounds and `text_prefix` are for the field after the equal ones. A bound matches only its own type."""

    at_least: IndexValue
    """`None` means no bound, as for the other three."""
    greater_than: IndexValue
    at_most: IndexValue
    less_than: IndexValue
    text_prefix: str | None
    tag: Data | None
    """For an index with `per_tag`: the keys up to the end of their hash tag, such as `order/{ada}`."""
    start_after: tuple[Sequence[IndexValue], Data] | None
    """A position in the index: a value for each of its fields, and a key."""
    reverse: bool
    keys_only: bool
    allow_incomplete: bool
    """Returns the keys that the index has, instead of failing if it lacks some. The result then is `incomplete`."""


class QueryPage(NamedTuple):
    """A part of a query."""

    entries: list[Entry]
    next: str | None
    """As in `Page`."""
    incomplete: bool
    """Whether keys may be missing, which needs `allow_incomplete`."""


@dataclass(frozen=True, slots=True)
class IndexField:
    path: str
    """A JSON pointer, such as `/address/city`."""
    descending: bool = False
    each: bool = False
    """If the field is an array, each of its scalars counts."""


@dataclass(frozen=True, slots=True, init=False)
class Index:
    """Sorts the keys with `prefix` by fields of their JSON values; with `per_tag`, within each hash tag."""

    fields: tuple[IndexField, ...]
    prefix: bytes
    per_tag: bool

    def __init__(self, fields: str | Iterable[str | IndexField], prefix: Data = b"", per_tag: bool = False) -> None:
        listed = [fields] if isinstance(fields, str) else fields
        object.__setattr__(self, "fields", tuple(it if isinstance(it, IndexField) else IndexField(it) for it in listed))
        object.__setattr__(self, "prefix", encode.data(prefix, "a prefix"))
        object.__setattr__(self, "per_tag", per_tag)


@dataclass(frozen=True, slots=True)
class LeftOutKeys:
    """Keys that are not in an index. With `at_least`, a shard has stopped counting them."""

    cause: Literal["no_tag", "not_json", "missing", "object", "array", "no_elements", "too_large"]
    field: str | None
    keys: int
    at_least: bool


@dataclass(frozen=True, slots=True)
class IndexStatus:
    """How far one region has built an index. The numbers of keys and bytes are estimates."""

    name: str
    index: Index
    ready: bool
    built_shards: int
    shards: int
    passed_keys: int
    keys: int
    bytes: int
    left_out: tuple[LeftOutKeys, ...] = ()
    left_out_counted: bool = False
    """Whether `left_out` covers all shards, which needs release level 6."""


def _value(given: object) -> kv_pb2.IndexValue:
    if given is None:
        return kv_pb2.IndexValue(null=True)
    if isinstance(given, bool):
        return kv_pb2.IndexValue(boolean=given)
    if isinstance(given, str):
        return kv_pb2.IndexValue(text=given)
    if not isinstance(given, int | float | Decimal):
        raise TypeError(f"an indexed value must be a str, a number, a bool or None, not {type(given).__name__}")
    # A subclass, such as that of numpy, may have another `repr`.
    number = Decimal(float.__repr__(given) if isinstance(given, float) else given)
    if not number.is_finite():
        raise InvalidArgumentError(f"a query cannot have {number}, because JSON has no such number")
    return kv_pb2.IndexValue(number=str(number))


def query_request(index: str, equal: Iterable[IndexValue], options: QueryOptions) -> kv_pb2.QueryRequest:
    if unknown := options.keys() - QueryOptions.__optional_keys__:
        raise TypeError(f"a query has no `{min(unknown)}`; it takes {', '.join(QueryOptions.__annotations__)}")
    request = kv_pb2.QueryRequest(
        index=index,
        equal=map(_value, equal),
        text_prefix=options.get("text_prefix"),
        tag=encode.data(options.get("tag") or b"", "a tag"),
        reverse=options.get("reverse", False),
        keys_only=options.get("keys_only", False),
        allow_incomplete=options.get("allow_incomplete", False),
    )
    for names in _BOUNDS:
        given = [name for name in names if options.get(name) is not None]
        if len(given) > 1:
            raise InvalidArgumentError("pass either `{}` or `{}`, not both".format(*names))
        for name in given:
            getattr(request, name).CopyFrom(_value(options.get(name)))
    match options.get("start_after"):
        case [[*values], key]:
            request.after.CopyFrom(kv_pb2.IndexPosition(values=map(_value, values), key=encode.data(key)))
        case other if other is not None:
            raise TypeError("`start_after` must be a pair: a list with a value for each field of the index, and a key")
    return request


def indexes_message(indexes: Mapping[str, Index]) -> policy_pb2.Indexes:
    message = policy_pb2.Indexes()
    for name, index in indexes.items():
        if not isinstance(index, Index):
            raise TypeError(f"the index `{name}` must be an Index, not {type(index).__name__}")
        fields = [policy_pb2.IndexField(path=it.path, descending=it.descending, each=it.each) for it in index.fields]
        message.by_name[name].CopyFrom(policy_pb2.Index(fields=fields, prefix=index.prefix, per_tag=index.per_tag))
    return message


def index_of(message: policy_pb2.Index) -> Index:
    return Index(
        [IndexField(it.path, it.descending, it.each) for it in message.fields], message.prefix, message.per_tag
    )


def _left_out(message: namespace_pb2.LeftOutKeys) -> LeftOutKeys:
    field = message.field if message.HasField("field") else None
    return LeftOutKeys(name_of(namespace_pb2.LeftOutCause, message.cause), field, message.keys, message.at_least)


def index_status(it: namespace_pb2.IndexStatus) -> IndexStatus:
    progress = it.ready, it.built_shards, it.shards, it.passed_keys, it.keys, it.bytes
    return IndexStatus(it.name, index_of(it.index), *progress, tuple(map(_left_out, it.left_out)), it.left_out_counted)
