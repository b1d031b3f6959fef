"""Histories in which the network is slow, or loses replies or whole connections."""

import contextlib
import subprocess
from functools import partial
from pathlib import Path

import pytest

from driver import TRIALS, Driver, Handle, attempt, each, failure, start_driver, wait
from node import Node
from proxy import Proxy
from support import eventually


def test_an_increment_whose_reply_is_lost_counts_once(driver: Driver, node: Node, proxy: Proxy, key: str) -> None:
    counters = driver.connect(node.endpoints).namespace("counters")

    def stored() -> int:
        return int(node.call(f"/v1/kv/counters/{key}")["versions"][0]["value"]["counter"])

    def lose_reply(total: int) -> None:
        # This call opens the connection that the next one uses.
        assert counters("incr", key=key, amount="1") == str(total - 1)
        lost_before = proxy.lost_bytes
        proxy.lose_replies()
        reply = counters.send("incr", key=key, amount="1")
        eventually(lambda: reply.done() or (stored() >= total and proxy.lost_bytes > lost_before))
        proxy.cut()
        assert wait(reply) == str(total)
        assert stored() == total

    for total in (2, 4, 6):
        lose_reply(total)
    assert proxy.lost_bytes > 0


def test_a_dead_connection_fails_at_most_one_call(drivers: list[Driver], node: Node, proxy: Proxy, key: str) -> None:
    node.write({key: "v"})

    def fill_pool(db: Handle) -> bool:
        """Concurrent calls open several connections, if the client has a pool."""
        replies = [db.send("get", key=key) for _ in range(8)]
        return {attempt(partial(wait, reply)) for reply in replies} == {"v"}

    def recovers(db: Handle) -> bool:
        return any(attempt(partial(db, "get", key=key)) for _ in range(2))

    # On a busy machine, a call can also fail on a live connection.
    suspects = [driver.connect_hastily(node.endpoints) for driver in drivers]
    for _ in range(TRIALS):
        each(suspects, lambda db: eventually(lambda: fill_pool(db)))
        proxy.forget()
        suspects = [db for db, is_cleared in zip(suspects, each(suspects, recovers), strict=True) if not is_cleared]
        if not suspects:
            break
    assert [db.language for db in suspects] == []
    assert proxy.lost_bytes > 0


def test_a_write_without_a_connection_has_no_effect(drivers: list[Driver], node: Node, key: str) -> None:
    with Proxy().listening(node.port, node.http_port):
        clients = [driver.connect_hastily(node.endpoints) for driver in drivers]
    # A client may not know yet that the connection of its first call is closed.
    each(clients, lambda db: failure(db.send("get", key=key)))
    assert set(each(clients, lambda db: failure(db.send("put", key=key)).outcome)) == {"not_applied"}


@pytest.mark.usefixtures("proxy")
def test_no_first_call_waits_for_a_frozen_node(driver: Driver, node: Node, key: str) -> None:
    node.write({key: "v"})
    frozen = Proxy()
    frozen.is_frozen = True
    endpoints = [f"127.0.0.10:{node.port}", *node.endpoints]

    def first_read(_: Handle) -> object:
        return attempt(lambda: driver.connect(endpoints, timeout=1.5)("get", key=key))

    with frozen.listening(node.port, node.http_port, host="127.0.0.10"):
        assert any(each([Handle(driver, {})] * 16, first_read) == ["v"] * 16 for _ in range(TRIALS))


def test_a_burst_shares_a_few_connections(db: Handle, proxy: Proxy, key: str) -> None:
    for reply in [db.send("put", key=f"{key}/{number}") for number in range(2000)]:
        wait(reply)
    assert proxy.accepted < 500


@pytest.mark.parametrize("call", ["put", "get", "scan", "mirror"])
def test_a_large_value_crosses_a_slow_link_once(
    drivers: list[Driver], node: Node, proxy: Proxy, key: str, call: str
) -> None:
    """A transfer takes five seconds, which is more than the first attempt of a call has."""
    value = "v" * 500_000
    node.write({key: value})
    clients = [driver.connect(node.endpoints) for driver in drivers]
    proxy.bytes_per_second = 100_000
    each(clients, lambda db: db(call, key=key, prefix=key, value=value if call == "put" else ""))
    # TypeScript sends base64.
    assert len(clients) <= proxy.carried_bytes / len(value) < len(clients) + 0.7


def test_a_name_leads_to_the_address_that_answers(
    pytestconfig: pytest.Config, node: Node, proxy: Proxy, key: str, tmp_path: Path
) -> None:
    """Every resolver puts the frozen address first."""
    (hosts := tmp_path / "hosts").write_text("127.0.0.10 nodes.test\n127.0.0.20 nodes.test\n")
    wrapper = ["unshare", "-rm", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts)]
    if subprocess.run(["env", *wrapper, "true"], capture_output=True).returncode != 0:
        pytest.skip("needs a mount namespace for /etc/hosts")
    frozen, working = Proxy(), Proxy()
    frozen.is_frozen = True
    with contextlib.ExitStack() as stack:
        stack.enter_context(frozen.listening(node.port, node.http_port, host="127.0.0.10"))
        stack.enter_context(working.listening(node.port, node.http_port, host="127.0.0.20"))
        drivers = [stack.enter_context(start_driver(it, wrapper)) for it in pytestconfig.option.languages.split(",")]
        each(
            [Handle(it, {}) for it in drivers],
            lambda it: it.driver.connect([f"nodes.test:{node.port}"])("put", key=key),
        )
    assert frozen.accepted >= len(drivers)
