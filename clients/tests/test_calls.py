"""What the calls return, also through nginx and with TLS."""

import itertools
import json
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from driver import CallError, Driver, Handle, each, failure, wait
from node import Node
from proxy import HOST
from support import Demo, eventually, start_demo

# A URL, a header or a decoder of text would change each of these.
ODD_KEYS = ["..", ".", "=a", "\xff", "a//b", "a b+c", "50%", "\x00", "a:touch", "?#"]
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr crit; error_log refusals; events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; scgi_temp_path scgi; uwsgi_temp_path uwsgi;
    server {{ listen {host}:{grpc} http2; location / {{ grpc_pass 127.0.0.1:{grpc}; }} }}
    server {{ listen {host}:{http}; location / {{ proxy_pass http://127.0.0.1:{http}/; }} }}
}}
"""


def pages(db: Handle, **range_: object) -> Iterator[list[list[str | None]]]:
    after: dict[str, str] = {}
    for _ in range(100):
        page = db("page", **range_, **after)
        yield page["entries"]
        if page["next"] is None:
            return
        assert re.fullmatch(r"[A-Za-z0-9_-]+", page["next"]), "the token must fit into a URL"
        after = {"after": page["next"]}
    raise AssertionError("the pages do not end")


def check_odd_keys(db: Handle) -> None:
    """In an empty namespace, because a prefix would hide what is odd about the keys."""
    for name in ODD_KEYS:
        db("put", key=name, value=name)
        assert db("touch", key=name, ttl_ms=3_600_000), name
    assert [db("get", key=name) for name in ODD_KEYS] == ODD_KEYS
    assert db("scan") == [[name, name] for name in sorted(ODD_KEYS)]
    assert db("scan", prefix="\xff") == [["\xff", "\xff"]]
    for name in ODD_KEYS:
        db("delete", key=name)
    assert db("scan") == []


def test_keys_are_any_bytes(db: Handle, node: Node, key: str) -> None:
    node.call("/v1/namespaces", {"namespace": {"name": key, "rule": "lww"}})
    check_odd_keys(db.namespace(key))


def test_counters_have_64_bits(db: Handle, key: str) -> None:
    counters = db.namespace("counters")
    for name, amount in [(key, 2**53 + 1), (f"{key}\xff", -(2**63) + 1)]:
        assert counters("incr", key=name, amount=str(amount)) == str(amount)
        assert counters("incr", key=name, amount="2") == counters("counter", key=name) == str(amount + 2)
    error = failure(counters.send("incr", key=key, amount=str(2**63 - 1)))
    assert (error.reason, error.outcome) == ("COUNTER_OVERFLOW", "not_applied")


def test_a_touch_extends_only_a_value_that_exists(db: Handle, node: Node, key: str) -> None:
    assert not db("touch", key=key, ttl_ms=3_600_000)
    assert db("get", key=key) is None
    db("put", key=key, value="ada", ttl_ms=3_600_000)
    assert db("touch", key=key, ttl_ms=48 * 3_600_000)
    (version,) = node.call(f"/v1/kv/default/{key}")["versions"]
    left = datetime.fromisoformat(version["expireTime"][:19]).replace(tzinfo=timezone.utc) - datetime.now(timezone.utc)
    assert timedelta(hours=47) < left <= timedelta(hours=48)
    assert db("get", key=key) == "ada"


def test_a_delimiter_lists_one_level(db: Handle, node: Node, key: str) -> None:
    node.write({f"{key}/{name}": "v" for name in ["a", "a/1", "a/2/x", "b/1", "b/2", "c", "d/"]})
    level = [[f"{key}/{name}", None if name.endswith("/") else "v"] for name in ["a", "a/", "b/", "c", "d/"]]
    assert db("scan", prefix=f"{key}/", delimiter="/") == level
    for reverse, expected in [(False, level), (True, level[::-1])]:
        found = pages(db, prefix=f"{key}/", delimiter="/", reverse=reverse, limit=2)
        assert [entry for page in found for entry in page] == expected


@pytest.mark.usefixtures("proxy")
def test_reverse_pages_continue_across_a_split(drivers: list[Driver], node: Node, key: str) -> None:
    values = {f"{key}/{number:02}": str(number) for number in range(25)}
    node.write(values)
    expected = [list(entry) for entry in sorted(values.items(), reverse=True)]
    cursors = {it.language: pages(it.connect(node.endpoints), prefix=key, reverse=True, limit=10) for it in drivers}
    for language, cursor in cursors.items():
        assert next(cursor) == expected[:10], language
    node.split()
    for language, cursor in cursors.items():
        assert list(cursor) == [expected[10:20], expected[20:]], language


@pytest.mark.usefixtures("proxy")
def test_all_clients_recognize_an_idempotency_key(drivers: list[Driver], node: Node, key: str) -> None:
    clients = [driver.connect(node.endpoints).namespace("counters") for driver in drivers]
    # Two writes of one web request share its key.
    names = [key, f"{key}\xff"]
    for number, first in enumerate(clients, 1):
        for db, name in itertools.product([first, *clients], names):
            total = db("incr", key=name, amount="1", idempotency_key=f"Bestellung № {number} 🍋")
            assert total == str(number), f"{db.language} after {first.language}"
    assert [clients[0]("counter", key=name) for name in names] == [str(len(clients))] * 2


@pytest.fixture
def nginx(node: Node, tmp_path: Path) -> Iterator[None]:
    """With its defaults, which normalize paths and speak HTTP/1.0 to the node."""

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, node.http_port)) == 0

    config = tmp_path / "nginx.conf"
    config.write_text(NGINX.format(host=HOST, grpc=node.port, http=node.http_port))
    with subprocess.Popen(["nginx", "-p", tmp_path, "-c", config, "-e", "stderr"]) as process:
        try:
            eventually(listens)
            yield
        finally:
            process.kill()


@pytest.mark.usefixtures("nginx")
def test_a_request_that_is_too_large_for_the_proxy_is_sent_once(
    driver: Driver, node: Node, key: str, tmp_path: Path
) -> None:
    db = driver.connect(node.endpoints, timeout=10)
    error = failure(db.send("put", key=key, value="v" * (1 << 20)))
    assert (error.outcome, "413" in str(error)) == ("not_applied", True), error
    assert (tmp_path / "refusals").read_text().count("too large") == 1
    db("put", key=key, value="small")


@pytest.mark.usefixtures("nginx")
def test_behind_nginx(drivers: list[Driver], node: Node, key: str) -> None:
    clients = [driver.connect(node.endpoints) for driver in drivers]
    for db in clients:
        node.call("/v1/namespaces", {"namespace": {"name": f"{key}-{db.language}", "rule": "lww"}})
    each(clients, lambda db: check_odd_keys(db.namespace(f"{key}-{db.language}")))

    # While the node is down, nginx answers with errors of its own.
    mirrors = each(clients, lambda db: db.open("mirror", prefix=key))
    node.kill()
    replies = [db.namespace("counters").send("incr", key=f"{key}/{db.language}", amount="1") for db in clients]
    node.start()
    assert [wait(reply) for reply in replies] == ["1"] * len(clients)
    node.write({key: "v"})
    each(mirrors, lambda mirror: eventually(lambda: mirror("mirror_entries") == [[key, "v"]]))


@pytest.fixture(scope="module")
def secure() -> Iterator[tuple[Demo, str]]:
    """A demo with TLS, and a token that may read and write the keys below `app/`."""
    with tempfile.TemporaryDirectory() as directory, start_demo(Path(directory), 1, "--secure") as demo:
        yield demo, demo.token("app", "read:default:app/", "write:default:app/").strip()


def test_tls_and_tokens(driver: Driver, secure: tuple[Demo, str], key: str) -> None:
    demo, token = secure
    tls, name = demo.tls("us"), f"app/{key}"

    def connect(token: str) -> Handle:
        return driver.connect(demo.regions["us"], ca=str(tls.ca), server_name=tls.server_name, token=token)

    db = connect(token)
    mirror = db.open("mirror", prefix=name)
    db("put", key=name, value="v")
    assert db("get", key=name) == "v"
    eventually(lambda: mirror("mirror_entries") == [[name, "v"]])
    error = failure(db.send("put", key=key, value="v"))
    assert (error.reason, error.outcome) == ("PERMISSION_DENIED", "not_applied")
    with pytest.raises(CallError, match="UNAUTHENTICATED"):
        connect("tbl1_wrong")("get", key=name)


def test_a_query_over_tls_needs_a_grant_for_all_keys_of_its_index(
    driver: Driver, secure: tuple[Demo, str], key: str
) -> None:
    demo, token = secure
    tls, name = demo.tls("us"), f"app/{key}/a"
    db = driver.connect(demo.regions["us"], ca=str(tls.ca), server_name=tls.server_name, token=token)
    db("put", key=name, value='{"n": 1}')
    demo.ctl("index", "create", key, "/n", "--prefix", f"app/{key}/", "--wait")
    assert db("query", index=key)["entries"] == [[name, '{"n": 1}']]
    demo.ctl("index", "drop", key)
    demo.ctl("index", "create", "all", "/n", "--wait")
    assert failure(db.send("query", index="all")).reason == "PERMISSION_DENIED"


def test_a_mirror_and_a_call_continue_with_a_rotated_token(
    drivers: list[Driver], secure: tuple[Demo, str], key: str, tmp_path: Path
) -> None:
    demo, file, name = secure[0], tmp_path / "token", f"app/{key}"
    tls = demo.tls("us")
    file.write_text(demo.token(key, "read:default:app/", "write:default:app/").strip())
    (old,) = (
        it for it in json.loads(demo.ctl("access", "token", "list", "-o", "json"))["tokens"] if it["owner"] == key
    )
    security = {"ca": str(tls.ca), "server_name": tls.server_name, "token_file": str(file)}
    mirrors = [driver.connect(demo.regions["us"], **security).open("mirror", prefix=name) for driver in drivers]
    clients = [driver.connect(demo.regions["us"], **security) for driver in drivers]
    each(clients, lambda db: db("get", key=name))

    (tmp_path / "next").write_text(demo.ctl("access", "token", "create", key, "-o", "raw").strip())
    (tmp_path / "next").replace(file)
    demo.ctl("access", "token", "revoke", old["id"])
    each(clients, lambda db: db("put", key=name, value="v"))
    each(mirrors, lambda mirror: eventually(lambda: mirror("mirror_entries") == [[name, "v"]]))
