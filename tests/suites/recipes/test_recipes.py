"""What each page in docs/develop/recipes claims, checked with its own functions. See `recipe` in conftest.py."""

import contextlib
import hashlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from conftest import PAGES
from support import PATIENCE, command, eventually

REGIONS = ("us", "eu")


def at_once(function, arguments):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(function, arguments))


def waits(recipe, call):
    """Whether a call in `eu` gives no answer for a moment. A slow machine can only hide an answer."""
    race = f"Promise.race([{call}, new Promise((end) => setTimeout(end, 500, 'waits'))])"
    return recipe.call("eu", race) == ["waits"]


def test_every_page_has_a_test():
    assert [name for name in PAGES if f"test_{name.replace('-', '_')}" not in globals()] == []


def test_cart(recipe):
    def shows(region, cart):
        return recipe.call(region, "contents('bob')") == [cart]

    recipe.call("us", "add('bob', 'tea', 1, 'a')", "add('bob', 'milk', 1, 'b')")
    eventually(lambda: shows("eu", {"tea": 1, "milk": 1}))
    with recipe.partition():
        recipe.call("us", "add('bob', 'tea', 2, 'c')", "remove('bob', 'milk')")
        recipe.call("eu", "add('bob', 'tea', 3, 'd')", "add('bob', 'milk', 2, 'e')")
        assert shows("us", {"tea": 3})
        assert shows("eu", {"tea": 4, "milk": 3})
    eventually(lambda: all(shows(region, {"tea": 6, "milk": 2}) for region in REGIONS))


def test_rate_limiter(recipe):
    def allowed(region, user, requests, now=0):
        return sum(it["allowed"] for it in recipe.call(region, *[f"admit('{user}')"] * requests, now=now))

    recipe.edit("LIMIT = 100", "LIMIT = 10")
    with recipe.partition():
        assert at_once(lambda region: allowed(region, "split", 12), REGIONS) == [10, 10]
    # The test's windows last an hour.
    assert recipe.call("us", "admit('split')", now=3590) == [{"allowed": False, "retryAfterSeconds": 10}]
    assert allowed("us", "split", 1, now=3600) == 1
    assert all(it.versions[0].expire_time for it in recipe.client("us", "rates").scan())

    recipe.prepare_for_regions()
    # A call that `eu` has to repeat reads a later sum, so fewer may pass.
    assert sum(at_once(lambda region: allowed(region, "shared", 10), REGIONS)) <= 10
    assert [it.value for it in recipe.client("us", "rates").scan("shared/")] == [20]
    passed = recipe.call("us", *["admitOrPass('x'.repeat(9000))"] * 12)
    assert sum(it["allowed"] for it in passed) == 10
    with recipe.partition():
        assert waits(recipe, "admit('cut off')")
        recipe.edit("TIMEOUT_MS = 2000", "TIMEOUT_MS = 100")
        passed = recipe.call("eu", "admitOrPass('cut off').then((it) => [it.allowed, pausedUntil])")
        assert passed == [[True, 5000]]


def test_login(recipe):
    def deadline():
        key = hashlib.sha256(cookie.split(".")[0].encode()).hexdigest()
        return eu.read(key).versions[0].expire_time

    eu = recipe.client("eu", "logins")
    with recipe.partition():
        (cookie,) = recipe.call("us", "logIn('bob')")
        assert waits(recipe, f"userOf('{cookie}')")
    assert recipe.call("eu", f"userOf('{cookie}')", "userOf('')", "userOf('a.%')") == ["bob", None, None]

    first = deadline()
    with recipe.partition():
        recipe.call("us", f"logOut('{cookie}')")
        assert recipe.call("eu", f"userOf('{cookie}')", now=time.time() + 120) == ["bob"]
        assert deadline() > first
    eventually(lambda: all(recipe.call(region, f"userOf('{cookie}')") == [None] for region in REGIONS))


def test_unique_name(recipe):
    recipe.prepare_for_regions()
    sides = [recipe.load(region) for region in REGIONS]
    results = at_once(lambda it: sides[it % 2].set_name(f"u{it}", "Kim" if it % 3 else "KIM"), range(8))
    assert results.count(True) == 1
    winner = f"u{results.index(True)}"
    assert sides[1].set_name(winner, "Kim")
    assert sides[0].users.get("name/kim") == winner.encode()

    with ThreadPoolExecutor() as pool, recipe.partition():
        assert sides[0].set_name("near", "Lee")
        far = pool.submit(sides[1].set_name, "far", "Lee")
        assert not wait([far], timeout=0.3).done
    assert not far.result()


def test_transfer(recipe):
    def send(number):
        # Each transfer is sent to both regions. Together, they ask for more than `a` has.
        side, transfer = sides[number % 2], number // 2
        with contextlib.suppress(side.Refused):
            side.transfer(f"x{transfer}", "a", "bc"[transfer % 2], 30)
        assert sum(side.balances(*"abc").values()) == 100

    recipe.prepare_for_regions()
    sides = [recipe.load(region) for region in REGIONS]
    for account, cents in zip("abc", (100, 0, 0), strict=True):
        sides[0].open_account(account, cents)
    at_once(send, range(12))
    assert sides[0].balances("a") == {"a": 10}
    assert len(list(sides[0].bank.scan("{a}/receipt/transfer/"))) == 3
    with pytest.raises(sides[0].Refused, match="nobody has no account"):
        sides[0].transfer("y", "a", "nobody", 1)
    with pytest.raises(sides[0].Refused, match="two accounts"):
        sides[0].transfer("z", "a", "a", 10)
    assert sides[0].balances("a") == {"a": 10}

    us, eu = sides
    for account, cents in zip("def", (100, 0, 0), strict=True):
        eu.open_account(account, cents)
    with recipe.partition():
        us.transfer("late", "d", "e", 60)
        us.transfer("repeated", "d", "f", 5)
        in_eu = ("-e", recipe.demo.nodes["eu-1"], "--timeout", f"{PATIENCE}s")
        command("ctl", "namespace", "failover", "bank", "--wait", *in_eu)
        eu.transfer("repeated", "d", "f", 5)
        eu.transfer("new", "d", "f", 50)
    eventually(lambda: eu.balances(*"def") == {"d": -15, "e": 60, "f": 55})
    # As if only the credit of a transfer had arrived.
    eu.bank.put_json("{e}/receipt/transfer/torn", {"cents": 1})
    eu.bank.put_json("{e}/balance", 61)
    eu.transfer("torn", "d", "e", 1)
    assert eu.balances(*"def") == {"d": -16, "e": 61, "f": 55}
    assert eu.bank.get_json("{d}/balance") == -16


def test_stock(recipe):
    sides = [recipe.load(region) for region in REGIONS]
    sides[0].restock("cup", 10, "d")
    eventually(lambda: sides[1].stock.get_counter("cup") == 10)
    with recipe.partition():
        assert sides[0].sell("cup", 1, "alone")
    assert sum(at_once(lambda it: sides[it % 2].sell("cup", 1, str(it)), range(24))) == 9
    eventually(lambda: all(side.stock.get_counter("cup") == 0 for side in sides))


def test_lock(recipe):
    def overtaken():
        assert eu.run_job(lambda: "early") == "another worker has the lock"
        # As if the lock had expired during a pause.
        us.locks.delete("report@*")
        assert eu.run_job(lambda: "new") == "stored"
        return "old"

    recipe.prepare_for_regions()
    recipe.edit("wait=0, regional=True", "wait=0, global_=True")
    us, eu = map(recipe.load, REGIONS)
    assert us.run_job(overtaken) == "the lock was lost"
    assert us.sql.execute("SELECT body FROM report").fetchall() == [("new",)]


def test_search_index(recipe):
    def finds(side, expected):
        # Closing the client ends a watch that waits in vain.
        limit = threading.Timer(PATIENCE, side.products.close)
        limit.start()
        recipe.stack.callback(limit.cancel)
        side.follow(until=lambda: all(side.search(word) == keys for word, keys in expected.items()))
        limit.cancel()
        return {word: side.search(word) for word in expected} == expected

    recipe.edit("index.db", ":memory:")
    sides = us, eu = [recipe.load(region) for region in REGIONS]
    assert all(finds(side, {"tea": ["assam"]}) for side in sides)
    with recipe.partition():
        eu.products.put("{t}", "strong")
        us.products.put("{t}", "malty")
        assert finds(us, {"malty": ["{t}"]})
    eventually(lambda: us.products.get("{t}") == eu.products.get("{t}"))
    # It has the same hash tag, so it follows both writes in the feed.
    us.products.put("{t}2", "last")
    expected = {"malty": [], "strong": [], us.products.get("{t}").decode(): ["{t}"], "last": ["{t}2"]}
    assert all(finds(side, expected) for side in sides)
