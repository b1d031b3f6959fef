"""The examples for Express and Go, which have no code for the loss of a region, and the manual's own tests."""

import contextlib
import http.client
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tombolo
from driver import BUILT, http_address
from support import ENVIRONMENT, PATIENCE, PROGRAM, ROOT, Demo, eventually, free_ports


def ask(port: int, method: str, path: str, cookie: str = "") -> tuple[int, str, str]:
    """Returns the status, the body and the cookie."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
        connection.request(method, path, headers={"Cookie": cookie})
        reply = connection.getresponse()
        return reply.status, reply.read().decode(), reply.getheader("Set-Cookie", "").split(";")[0]


@contextlib.contextmanager
def serving(port: int, command: list[str], **variables: str) -> Iterator[None]:
    def listens() -> bool:
        assert process.poll() is None, command
        with contextlib.suppress(ConnectionError):
            return bool(ask(port, "GET", "/start"))
        return False

    with subprocess.Popen(command, env=ENVIRONMENT | variables) as process:
        try:
            eventually(listens)
            yield
        finally:
            process.kill()


def test_both_continue_and_restart_when_their_region_is_killed(small_demo: Demo) -> None:
    express, greeter = free_ports(1), free_ports(1)
    regions = {name: http_address(node) for name, (node,) in small_demo.regions.items()}
    flags = [f"-region={name}={node}" for name, (node,) in small_demo.regions.items()]

    @contextlib.contextmanager
    def applications() -> Iterator[None]:
        variables = {"REGIONS": json.dumps(regions), "PORT": str(express), "SECRET": "test"}
        with (
            serving(express, ["node", str(BUILT / "express/main.js")], **variables),
            serving(greeter, [str(BUILT / "greeter"), *flags, f"-listen=127.0.0.1:{greeter}"]),
        ):
            yield

    def expect(cookie: str, user: str, greeting: str) -> None:
        assert ask(express, "GET", "/me", cookie)[:2] == (200, f'{{"user":"{user}"}}')
        eventually(lambda: ask(greeter, "GET", f"/{user}")[:2] == (200, f"{greeting}, {user}!\n"))

    with contextlib.ExitStack() as outage, tombolo.Client(small_demo.regions["eu"], timeout=PATIENCE) as eu:
        with applications():
            ada = ask(express, "POST", "/login/ada")[2]
            expect(ada, "ada", "Hello")
            eventually(lambda: "logins" in {it.name for it in eu.list_namespaces()} and eu.namespace("logins").count())
            outage.enter_context(small_demo.killed("us-1"))
            assert ask(greeter, "GET", "/ada")[0] == 200
            eu.put("greeter/greeting", '"Ahoy"')
            expect(ada, "ada", "Ahoy")
            bob = ask(express, "POST", "/login/bob")[2]
        with applications():
            expect(ada, "ada", "Ahoy")
            expect(bob, "bob", "Ahoy")
            assert [ask(express, *call, ada)[0] for call in [("POST", "/logout"), ("GET", "/me")]] == [204, 401]


@pytest.mark.parametrize("language", ["python", "go", "ts"])
def test_the_manual_starts_a_throw_away_node(language: str, tmp_path: Path) -> None:
    page, port = (ROOT / "docs/develop/testing.md").read_text(), free_ports(10)
    code = page.split(f"```{language}\n")[1].split("```")[0]
    name, command = {
        "python": ("test_cart.py", [sys.executable, "-m", "pytest", "-q"]),
        "go": ("cart_test.go", ["go", "test", "-C", str(ROOT / "examples/go"), str(tmp_path / "cart_test.go")]),
        "ts": ("cart.test.mjs", ["node", "--test", "cart.test.mjs"]),
    }[language]
    (tmp_path / name).write_text(code.replace("17101", str(port)).replace("17104", str(port + 3)))
    (tmp_path / "node_modules").symlink_to(BUILT / "node_modules")
    (tmp_path / "tombolo").symlink_to(PROGRAM)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT / "clients/python/src")}
    subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT | variables, check=True, timeout=5 * PATIENCE)
