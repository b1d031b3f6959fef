"""The driver of the Python client. ../../README.md defines its protocol."""

import itertools
import json
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from decimal import Decimal
from functools import partial
from typing import Any

import tombolo

Request = dict[str, Any]
# By the id of the request that has created them.
handles: dict[int, Any] = {}
output = threading.Lock()


def data(request: Request, name: str) -> bytes:
    return str(request.get(name, "")).encode("latin-1")


def text(value: object) -> str | None:
    assert value is None or isinstance(value, bytes)
    return None if value is None else value.decode("latin-1")


def entries(found: Iterable[tombolo.Entry]) -> object:
    return [[text(entry.key), text(entry.value)] for entry in found]


def add(request: Request, handle: object) -> object:
    handles[request["id"]] = handle
    return request["id"]


def connect(request: Request) -> tombolo.Client:
    tls = tombolo.TLS(request["ca"], server_name=request["server_name"]) if "ca" in request else None
    return tombolo.Client(
        request.get("endpoints"),
        regions=dict(request["regions"]) if "regions" in request else None,
        tls=tls,
        token=request.get("token"),
        token_file=request.get("token_file"),
        timeout=request["timeout_ms"] / 1000,
    )


def transact(keys: tombolo.Namespace, request: Request, runs: Iterator[int], attempt: tombolo.Transaction) -> object:
    result: object
    run = next(runs)
    if request["call"] == "book":
        found = attempt.scan(data(request, "prefix"), limit=request.get("limit"), reverse=request.get("reverse", False))
        if len(found) < int(request["amount"]):
            attempt.put(data(request, "key"), "booked")
        result = {"found": entries(found), "runs": run}
    else:
        result = change(request["changes"], attempt)
    for key, value in request.get("meanwhile", []) if run == 1 else []:
        _ = keys.delete(key) if value is None else keys.put(key, value)
    time.sleep(request.get("pause_ms", 0) / 1000)
    return result


def sum_of(entry: tombolo.Entry) -> str | None:
    try:
        return str(entry.value)
    except tombolo.InvalidArgumentError:
        return None


def change(changes: list[tuple[str, int]], attempt: tombolo.Transaction) -> list[int]:
    balances = []
    for name, amount in changes:
        key = name.encode("latin-1")
        balances.append(int(attempt.get(key) or 0))
        if amount:
            attempt.put(key, str(balances[-1] + amount))
    return balances


def index_value(given: Any) -> tombolo.IndexValue:
    return Decimal(given["number"]) if isinstance(given, dict) else given


def query(keys: tombolo.Namespace, request: Request) -> object:
    options: Request = {
        name: request[name]
        for name in ("text_prefix", "allow_incomplete", "reverse", "limit", "after")
        if name in request
    }
    options |= {name: index_value(it) for name, it in request.get("bounds", {}).items()}
    if position := request.get("start_after"):
        options["start_after"] = [index_value(it) for it in position["values"]], data(position, "key")
    index, equal, tag = request["index"], map(index_value, request.get("equal", [])), data(request, "tag")
    if request["call"] == "query_page":
        page = keys.query_page(index, *equal, tag=tag, **options)
        return {"entries": entries(page.entries), "incomplete": page.incomplete, "next": page.next}
    hits = keys.query(index, *equal, tag=tag, **options)
    return {"entries": entries(hits), "incomplete": hits.incomplete}


def run(request: Request) -> object:
    match request["call"]:
        case "connect":
            return add(request, connect(request))
        case "ensure_namespace":
            handles[request["client"]].create_namespace(request["namespace"], "counter", exist_ok=True)
            return None
        case "session":
            return add(request, tombolo.Session.from_text(request.get("saved", "")))
        case "save_session":
            return handles[request["session"]].text
        case "mirror_entries":
            return [[text(key), text(value)] for key, value in handles[request["mirror"]].to_dict().items()]
        case "save_mirror":
            return handles[request["mirror"]].save()
        case "close_mirror":
            return handles.pop(request["mirror"]).close()
    keys = handles[request["client"]].namespace(request["namespace"])
    return run_on_keys(keys.with_session(handles.get(request.get("session", 0))), request)


def run_on_keys(keys: tombolo.Namespace, request: Request) -> object:
    key, prefix, delimiter = data(request, "key"), data(request, "prefix"), data(request, "delimiter")
    ttl, reverse = request.get("ttl_ms", 0) / 1000, request.get("reverse", False)
    match request["call"]:
        case "get":
            return text(keys.get(key))
        case "put" if request.get("if_absent"):
            return keys.put_if_absent(key, data(request, "value"))
        case "put":
            keys.put(key, data(request, "value"), ttl=ttl or None)
        case "delete":
            keys.delete(key)
        case "touch":
            return keys.touch(key, ttl)
        case "incr":
            name = request.get("idempotency_key")
            named = request.get("request_id")
            request_id = tombolo.RequestId(*map(int, named.split("-"))) if named else None
            return str(keys.incr(key, int(request["amount"]), idempotency_key=name, request_id=request_id))
        case "counter":
            return str(keys.get_counter(key))
        case "scan":
            return entries(keys.scan(prefix, delimiter=delimiter, reverse=reverse))
        case "page":
            limit, after = request["limit"], request.get("after")
            page = keys.page(prefix, delimiter=delimiter, reverse=reverse, limit=limit, after=after)
            return {"entries": entries(page.entries), "next": page.next}
        case "query" | "query_page":
            return query(keys, request)
        case "sums":
            return [sum_of(entry) for entry in keys.scan(prefix)]
        case "transaction" | "book":
            return keys.transaction(partial(transact, keys, request, itertools.count(1)))
        case "mirror":
            return add(request, keys.mirror(prefix, saved=request.get("saved")))
        case call:
            raise ValueError(f"unknown call `{call}`")
    return None


def describe(error: Exception) -> object:
    if not isinstance(error, tombolo.TomboloError):
        return {"message": repr(error), "reason": None, "outcome": "broken"}
    outcomes: dict[type, str] = {tombolo.OutcomeUnknownError: "unknown", tombolo.ReplicationPendingError: "committed"}
    return {"message": str(error), "reason": error.reason, "outcome": outcomes.get(type(error), "not_applied")}


def answer(request: Request) -> None:
    try:
        reply = {"result": run(request)}
    except Exception as error:
        reply = {"error": describe(error)}
    with output:
        print(json.dumps({"id": request["id"], **reply}), flush=True)


for line in sys.stdin:
    threading.Thread(target=answer, args=[json.loads(line)], daemon=True).start()
