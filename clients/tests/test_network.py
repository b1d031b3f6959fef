"""Histories in which the network loses replies or whole connections."""

from functools import partial

from driver import TRIALS, Driver, Handle, attempt, each, wait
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
