"""Through a real Traefik, with the configuration of the manual. The client cannot reach the node directly."""

import asyncio
import contextlib
import re
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tombolo
from support import LOOP, PATIENCE, ROOT, Demo, eventually, free_ports, new_client

# More than the streams of one connection to Traefik.
WRITES = 260


def routes(demo: Demo) -> str:
    manual = (ROOT / "docs/operate/proxy.md").read_text()
    text = re.sub(r".*10\.0\.0\.[23].*\n", "", re.search(r"```yaml\n(.*?)```", manual, re.DOTALL)[1])
    node, certs = demo.nodes["us-1"], demo.directory / "certs"
    for shown, own in {
        "10.0.0.1:7101": node,
        "7104": int(node.split(":")[1]) + 3,
        ".shop.": f".{demo.cluster_id}.",
        "/etc/tombolo/ca.crt": certs / "ca.crt",
        "/etc/traefik/db.pem": certs / "node-1.us.crt",
        "/etc/traefik/db.key": certs / "node-1.us.key",
    }.items():
        assert shown in text
        text = text.replace(shown, str(own))
    assert "10.0.0." not in text
    return text


@pytest.fixture
def proxied(secure: Demo, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Any]]:
    port, resolve = free_ports(1), socket.getaddrinfo

    def only_the_proxy(host: str, wanted: int, *arguments: Any, **options: Any) -> Any:
        if wanted != port:
            raise OSError("behind the proxy")
        return resolve(host, wanted, *arguments, **options)

    def connect(mode: str) -> Any:
        options = {"tls": secure.tls("us"), "token_file": secure.directory / "app.token", "attempt_timeout": PATIENCE}
        return stack.enter_context(new_client(mode, f"127.0.0.1:{port}", **options))

    def is_ready() -> bool:
        with contextlib.suppress(tombolo.TomboloError):
            return connect("sync").get("never written", timeout=1) is None
        return False

    monkeypatch.setattr(socket, "getaddrinfo", only_the_proxy)
    (tmp_path / "routes.yml").write_text(routes(secure))
    command = ["traefik", "--global.checknewversion=false", "--global.sendanonymoususage=false"]
    command += [f"--entrypoints.grpc.address=127.0.0.1:{port}", "--providers.file.filename=routes.yml"]
    with contextlib.ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=tmp_path)).kill)
        eventually(is_ready)
        yield connect


def test_calls_streams_and_errors_pass(proxied: Callable[[str], Any], mode: str, key: str) -> None:
    db, large = proxied(mode), bytes(900_000)
    with db.watch(key) as watch:
        db.put(key, large)
        assert watch.poll(PATIENCE).key == key.encode()
    assert [entry.value for entry in db.scan(key)] == [large]
    with pytest.raises(tombolo.AccessDeniedError) as raised:
        db.create_namespace(key)
    assert raised.value.reason == "PERMISSION_DENIED"


def test_a_full_connection_answers_pings_after_a_large_write(
    secure: Demo, proxied: Callable[[str], Any], key: str, caplog: pytest.LogCaptureFixture
) -> None:
    db = proxied("asyncio")
    db.put(key, bytes(900_000))
    channel = db.target._scope.router.route().channel
    connection = channel._connection
    caplog.set_level("DEBUG", "tombolo")
    with secure.partitioned():
        puts = [db.target.put(key, "v", ack_regions=1) for _ in range(WRITES)]
        jobs = [asyncio.run_coroutine_threadsafe(put, LOOP) for put in puts]
        eventually(lambda: connection.is_retired)
        connection.ping(0)
        eventually(lambda: connection.ping_sent_at is None)
    assert all(job.result(PATIENCE) for job in jobs)
    assert f"Put failed at {channel.address}" not in caplog.text
