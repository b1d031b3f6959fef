"""The client in forked processes, under gevent, and in real web servers. The programs are in `deployed`."""

import contextlib
import http.client
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import ENVIRONMENT, PATIENCE, PROGRAM
from test_package import PROJECT, execute

GUNICORN = "gunicorn web:wsgi --bind fd://{} --workers 2 --preload --timeout 120 --no-control-socket"
SERVERS = {
    "gunicorn": GUNICORN,
    "gunicorn-threads": f"{GUNICORN} --threads 4",
    "gunicorn-gevent": f"{GUNICORN} --worker-class gevent",
    "uvicorn": "uvicorn web:asgi --fd {} --workers 2 --timeout-worker-healthcheck 120",
}


@pytest.fixture
def options(demo, key):
    settings = {"PYTHONPATH": str(PROJECT / "src"), "ADDRESS": demo.nodes["us-1"], "KEY": key}
    return {"cwd": PROJECT / "tests" / "deployed", "env": ENVIRONMENT | settings}


def test_both_sides_of_a_fork_continue(options):
    assert "Traceback" not in execute(sys.executable, "forks.py", **options).stderr


@pytest.mark.parametrize("runner", [[], ["-m", "gevent.monkey"]], ids=["threads", "gevent"])
def test_frequent_forks_interrupt_no_call_of_the_parent(secure, options, runner):
    options["env"] |= {"ADDRESS": secure.nodes["us-1"], "FILES": str(secure.directory), "CLUSTER": secure.cluster_id}
    options["env"] |= {"PROGRAM": PROGRAM}
    with secure.partitioned():
        assert "Traceback" not in execute(sys.executable, *runner, "busy_parent.py", **options).stderr


def test_no_call_blocks_other_greenlets(options):
    assert execute(sys.executable, "-m", "gevent.monkey", "greenlets.py", **options).stdout == "done\n"


@pytest.mark.parametrize("server", SERVERS)
def test_the_workers_of_a_web_server_count_each_request_once(options, server):
    def get(_):
        with contextlib.closing(http.client.HTTPConnection(*listener.getsockname(), timeout=PATIENCE)) as connection:
            connection.request("GET", "/")
            return int(connection.getresponse().read())

    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = [sys.executable, "-m", *SERVERS[server].format(listener.fileno()).split()]
        with subprocess.Popen(arguments, pass_fds=[listener.fileno()], start_new_session=True, **options) as process:
            try:
                with ThreadPoolExecutor(8) as pool:
                    assert sorted(pool.map(get, range(24))) == list(range(1, 25))
            finally:
                os.killpg(process.pid, signal.SIGKILL)
