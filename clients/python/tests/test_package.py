"""The installed package, and the examples in the manual."""

import re
import socket
import subprocess
import sys

import pytest

import tombolo
from support import ENVIRONMENT, PATIENCE, ROOT, eventually, free_ports, running

PROJECT = ROOT / "clients" / "python"
MANUAL = ROOT / "docs" / "develop" / "python.md"
REFERENCE = ROOT / "docs" / "reference" / "python.md"


def examples(page):
    return re.findall(r"^```python\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


def execute(*arguments, **options):
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=3 * PATIENCE, **options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result


def check_program(program, addresses, directory, python=sys.executable, path=""):
    """Runs a program against the test's nodes, and compares what it prints with the comments after `print`."""
    program = re.sub(r'"([\w.]+:71\d\d)"', lambda address: f'"{addresses[address[1]]}"', program)
    result = execute(python, "-c", program, cwd=directory, env={**ENVIRONMENT, "PYTHONPATH": str(path)})
    printed = iter(result.stdout.splitlines())
    for expected in re.findall(r"print\(.*\)  # (.*)", program):
        assert expected in printed, result.stdout
    assert "Traceback" not in result.stderr


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    directory, pip = tmp_path_factory.mktemp("wheel"), [sys.executable, "-m", "pip"]
    execute(*pip, "wheel", "--no-index", "--no-deps", "--no-build-isolation", "-w", directory, PROJECT)
    execute(*pip, "install", "--no-index", "--no-deps", "--target", directory / "site", *directory.glob("*.whl"))
    return directory / "site"


@pytest.fixture
def server(tmp_path):
    port = free_ports(4)

    def listens():
        assert process.poll() is None, (tmp_path / "log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with running(
        tmp_path / "log", "server", "--data-dir", tmp_path / "data", "--listen", f"127.0.0.1:{port}"
    ) as process:
        eventually(listens)
        yield {"localhost:7101": f"localhost:{port}"}


def test_the_first_programs_run_from_the_wheel_on_a_fresh_server(installed, server, tmp_path):
    assert (installed / "tombolo" / "py.typed").exists()
    # OpenTelemetry is optional.
    start = "import sys\nsys.modules['opentelemetry'] = None\n"
    end = f"assert tombolo.__file__.startswith({str(installed)!r})\n"
    guide = [it for it in examples(MANUAL) if "tombolo.TLS(" not in it]
    programs = [*guide, *examples(PROJECT / "README.md"), *examples(ROOT / "README.md")]
    check_program(start + "".join(programs) + end, server, tmp_path, path=installed)


def test_the_guide_to_transactions(installed, server, tmp_path):
    check_program("".join(examples(MANUAL.with_name("transactions.md"))), server, tmp_path, path=installed)


def test_the_examples_in_the_manual(installed, demo, secure, connect):
    # Conflicts for the examples to settle.
    us, eu = (connect("sync", endpoints).with_session(tombolo.Session()) for endpoints in demo.regions.values())
    carts = us.with_session(None).namespace("carts")
    connect("sync", demo.regions["us"]).create_namespace("carts", "siblings", ack_regions=1)
    with demo.partitioned():
        for side in (us, eu):
            side.put("disputed", "v")
            side.namespace("carts").put("ada", "lemons")
    eu.await_replication(1)
    eu.namespace("carts").await_replication(1)

    blocks = examples(MANUAL)[1:] + examples(REFERENCE)
    program = "import tombolo\n" + "".join(blocks).replace(".shop.", f".{secure.cluster_id}.")
    addresses = {
        "localhost:7101": demo.nodes["us-1"],
        "localhost:7105": demo.nodes["us-2"],
        "localhost:7113": demo.nodes["eu-1"],
        "10.0.0.1:7101": secure.nodes["us-1"],
    }
    check_program(program, addresses, secure.directory, path=installed)
    assert carts.get("ada") == b"lemons, lemons"
    assert [conflict.review.outcome for conflict in us.conflicts.list("disputed")] == ["kept"]


def test_a_program_ends_quietly_with_an_open_watch_and_lock(installed, demo, key, tmp_path):
    program = f"""
import asyncio, tombolo

async def main():
    db = tombolo.asyncio.Client("localhost:7101", timeout=60)
    watch = await db.watch("unused").__aenter__()
    await watch.poll(0.05)
    await db.lock("{key}1", regional=True).acquire()

asyncio.run(main())
db = tombolo.Client("localhost:7101", timeout=60)
db.watch("unused").__enter__().poll(0.05)
db.lock("{key}2", regional=True).acquire()
"""
    check_program(program, {"localhost:7101": demo.nodes["us-1"]}, tmp_path, path=installed)


@pytest.mark.git
def test_it_installs_from_a_git_url(server, tmp_path):
    execute(sys.executable, "-m", "venv", tmp_path / "venv")
    python = tmp_path / "venv" / "bin" / "python"
    execute(python, "-m", "pip", "install", f"git+{ROOT.as_uri()}#subdirectory=clients/python")
    check_program(examples(MANUAL)[0], server, tmp_path, python=python)
