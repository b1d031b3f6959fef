"""The application in examples/shop, under gunicorn behind nginx."""

import contextlib
import http.client
import json
import os
import re
import signal
import socket
import subprocess
import sys

import pytest

from support import ENVIRONMENT, PATIENCE, ROOT, eventually, free_ports
from test_package import PROJECT, execute

SHOP = ROOT / "examples" / "shop"
LIMIT = 6


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def shops(demo, tmp_path):
    """The ports of nginx for `us` and `eu`."""
    first, config = free_ports(4), tmp_path / "nginx.conf"
    config.write_text(re.sub(r":808(\d)", lambda it: f":{first + int(it[1])}", (SHOP / "nginx.conf").read_text()))
    settings = ENVIRONMENT | {"PYTHONPATH": str(PROJECT / "src"), "PYTHONDONTWRITEBYTECODE": "1"}
    settings |= {"SHOP_REQUESTS_MAX": str(LIMIT), "SHOP_WINDOW_SECONDS": "3600"}
    us, eu = (settings | {"TOMBOLO_ENDPOINTS": ",".join(nodes)} for nodes in demo.regions.values())
    execute(sys.executable, "-m", "flask", "--app", "shop", "init", cwd=SHOP, env=us)
    gunicorn = [sys.executable, "-m", "gunicorn", "shop:app", "--workers=2", "--preload", "--no-control-socket"]
    with contextlib.ExitStack() as stack:
        for arguments, env in [
            ([*gunicorn, f"--bind=127.0.0.1:{first + 2}"], us),
            ([*gunicorn, f"--bind=127.0.0.1:{first + 3}"], eu),
            (["nginx", "-p", tmp_path, "-c", config, "-e", "stderr"], settings),
        ]:
            process = stack.enter_context(subprocess.Popen(arguments, cwd=SHOP, env=env, start_new_session=True))
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
        eventually(lambda: all(map(listens, range(first, first + 4))))
        yield first, first + 1


class Browser:
    cookie = ""

    def __call__(self, port, line):
        """The body of a successful reply, or else the status."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
            connection.request(*line.split(), headers={"Cookie": self.cookie})
            reply = connection.getresponse()
            self.cookie, body = reply.getheader("Set-Cookie", self.cookie).split(";")[0], reply.read()
        return json.loads(body) if reply.status == 200 else reply.status


def test_the_shop_works_through_a_partition(demo, shops, connect):
    (us, eu), ada, bob, cy = shops, Browser(), Browser(), Browser()
    regions = [connect("sync", nodes) for nodes in demo.regions.values()]

    def wait_until_equal():
        def data(db):
            names = ["shop-sessions", "shop-rates", "shop-carts"]
            return [(it.key, it.value) for name in names for it in db.namespace(name).scan()]

        eventually(lambda: data(regions[0]) == data(regions[1]))

    assert ada(us, "GET /cart") == 401
    assert [ada(us, "POST /login/ada"), bob(us, "POST /login/bob")] == [{"user": "ada"}, {"user": "bob"}]
    wait_until_equal()

    with demo.partitioned():
        assert [ada(side, "POST /cart/tea") for side in (us, eu)] == [{"tea": 1}] * 2
        assert ada(eu, "POST /cart/milk") == {"milk": 1}
        assert [bob(us, "POST /logout"), bob(eu, "GET /cart")] == [{}, {}]
        assert cy(eu, "POST /login/cy") == {"user": "cy"}
        assert [cy(eu, "GET /cart") for _ in range(LIMIT + 1)] == [{}] * LIMIT + [429]

    wait_until_equal()
    for side in shops:
        assert [user(side, "GET /cart") for user in (ada, bob, cy)] == [{"tea": 2, "milk": 1}, 401, 429]
