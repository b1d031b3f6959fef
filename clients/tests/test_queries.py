"""Queries of secondary indexes."""

import json
from typing import Any

import tombolo
from driver import Driver, Handle, failure, wait
from node import Node
from proxy import Proxy
from support import PATIENCE, Demo, eventually

BIG = 2**64
# In the order of an index. A float cannot tell the neighbours apart.
FIELDS = ["null", "false", "true", "-1", "0.1", "0.10000000000000000001", "1.0", str(BIG), str(BIG + 1), "1e400"]
FIELDS += ['""', '"1"', '"ab"', '"\\u00e4b"']


def number(text: object) -> dict[str, str]:
    return {"number": str(text)}


def indexed(db: Handle, node: Node, name: str, index: tombolo.Index, values: dict[str, str]) -> Handle:
    """A new namespace whose values are older than its index `by`."""
    with tombolo.Client(node.endpoints, timeout=PATIENCE) as admin:
        namespace = admin.create_namespace(name)
        namespace.put_many({key.encode("latin-1"): value for key, value in values.items()})
        namespace.policy.create_index("by", index)
        eventually(lambda: namespace.policy.list_indexes()[0].ready)
    return Handle(db.driver, db.arguments | {"namespace": name, "index": "by"})


def found(db: Handle, **query: Any) -> list[str]:
    result = db("query", **query)
    assert not result["incomplete"]
    return [key for key, _ in result["entries"]]


def test_a_query_compares_types_and_exact_numbers(db: Handle, node: Node, key: str) -> None:
    db = indexed(db, node, key, tombolo.Index("/n"), {it: f'{{"n": {it}}}' for it in FIELDS})
    assert db("query")["entries"] == [[it, f'{{"n": {it}}}'] for it in FIELDS]
    assert found(db, reverse=True, limit=3) == FIELDS[:-4:-1]
    for field in FIELDS:
        value = json.loads(field, parse_int=number, parse_float=number)
        assert found(db, equal=[value]) == [field]
    assert found(db, equal=[number(1)]) == ["1.0"]
    assert found(db, bounds={"greater_than": number("0.1"), "at_most": number(BIG)}) == FIELDS[5:8]
    assert found(db, bounds={"at_least": number("0.1"), "less_than": number(BIG)}) == FIELDS[4:7]
    assert found(db, bounds={"at_most": number(0)}) == ["-1"]
    assert found(db, bounds={"at_least": False}) == ["false", "true"]
    assert found(db, bounds={"greater_than": ""}) == FIELDS[-3:]
    assert found(db, text_prefix="ä") == FIELDS[-1:]


def test_a_query_of_a_tag_continues_from_tokens_and_positions(db: Handle, node: Node, key: str) -> None:
    index = tombolo.Index(["/status", tombolo.IndexField("/total", descending=True)], per_tag=True)
    orders = {
        f"{tag}/{n}\xff": json.dumps({"status": "open", "total": n}) for tag in ("{\xff}", "{b}") for n in range(5)
    }
    db = indexed(db, node, key, index, orders)
    query: dict[str, Any] = {"tag": "{\xff}", "equal": ["open"]}
    keys = [f"{{\xff}}/{n}\xff" for n in range(5)]
    for reverse, expected in [(False, keys[::-1]), (True, keys)]:
        first = db("query_page", **query, reverse=reverse, limit=3)
        last = db("query_page", **query, reverse=reverse, limit=3, after=first["next"])
        assert ([name for name, _ in first["entries"] + last["entries"]], last["next"]) == (expected, None)
        middle = {"values": ["open", number(2)], "key": keys[2]}
        assert found(db, **query, reverse=reverse, start_after=middle) == expected[3:]
    assert failure(db.send("query_page", **query, after=first["next"])).reason == "PAGE_TOKEN_MISMATCH"
    assert failure(db.send("query")).reason == "REQUEST_INVALID"
    assert failure(db.send("query", index="other")).reason == "INDEX_NOT_FOUND"


def test_a_query_is_incomplete_only_if_that_is_allowed(db: Handle, node: Node, key: str) -> None:
    large = json.dumps({"n": list(range(3000))})
    long_key = "k" * 3000
    index = tombolo.Index([tombolo.IndexField("/n", each=True)])
    db = indexed(db, node, key, index, {"small": '{"n": 1}', long_key: large})
    with tombolo.Client(node.endpoints, timeout=PATIENCE) as admin:
        (status,) = admin.namespace(key).policy.list_indexes()
    assert status.left_out == (tombolo.LeftOutKeys("too_large", "/n", 1, at_least=False),)
    assert failure(db.send("put", key="new", value=large)).reason == "INDEX_VALUE_TOO_LARGE"
    for call in ("query", "query_page"):
        assert failure(db.send(call)).reason == "INDEX_INCOMPLETE"
        for equal, entries in [(1, [["small", '{"n": 1}']]), (2, [])]:
            result = db(call, equal=[number(equal)], allow_incomplete=True)
            assert (result["entries"], result["incomplete"]) == (entries, True)
    db("delete", key=long_key)
    assert found(db, allow_incomplete=True) == ["small"]


def test_a_query_resumes_after_a_cut(db: Handle, node: Node, proxy: Proxy, key: str) -> None:
    values = {f"{n:02}": json.dumps({"n": -n, "text": "x" * 40_000}) for n in range(50)}
    db = indexed(db, node, key, tombolo.Index("/n"), values)
    start, proxy.bytes_per_second = proxy.carried_bytes, 1_000_000
    reply = db.send("query", limit=45)
    eventually(lambda: proxy.carried_bytes > start + 700_000)
    proxy.cut()
    assert [name for name, _ in wait(reply)["entries"]] == sorted(values, reverse=True)[:45]


def test_a_query_waits_for_its_session(driver: Driver, small_demo: Demo, key: str) -> None:
    with tombolo.Client(small_demo.regions["us"], timeout=PATIENCE) as admin:
        admin.create_namespace(key, indexes={"by": tombolo.Index("/n")}, ack_regions=1).policy.wait(PATIENCE)
    us = driver.connect(small_demo.regions["us"]).namespace(key).open("session")
    eu = driver.connect_hastily(small_demo.regions["eu"], 3).namespace(key)
    with small_demo.partitioned():
        us("put", key="a", value='{"n": 1}')
        saved = us("save_session")
        assert failure(eu.open("session", saved=saved).send("query", index="by")).reason == "SESSION_NOT_CAUGHT_UP"
    patient = driver.connect(small_demo.regions["eu"]).namespace(key).open("session", saved=saved)
    assert found(patient, index="by") == ["a"]
