"""Follows a recipe's page as a reader would, and lends its functions to the tests.

A page has one program, and one `console` block with its file name and output. The first `sh` block creates the
namespace, and the others prepare it for several regions. A reader's machine has nothing else to do, so the copies that
run here have longer timeouts and times to live.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import types
from pathlib import Path

import pytest

import tombolo
from support import ENVIRONMENT, PATIENCE, ROOT, Demo, command, eventually, running

PAGES = {it.stem: it for it in (ROOT / "docs/develop/recipes").glob("*.md") if it.stem != "README"}
TYPESCRIPT = ROOT / "clients/typescript"
# What would otherwise expire on a slow machine.
LONGER = {
    "WINDOW_MS = 60_000": "WINDOW_MS = 3600_000",
    "TIMEOUT_MS = 2000": f"TIMEOUT_MS = {PATIENCE * 1000}",
    "ttl=30,": "ttl=3600,",
    '("report")': '("report", ttl=3600)',
}
# Makes concurrent calls of a program's functions, and prints their results.
CALLER = "console.log(JSON.stringify(await Promise.all([{}]))); process.exit();"


def execute(*arguments, cwd):
    environment = {**ENVIRONMENT, "PYTHONPATH": str(ROOT / "clients/python/src"), "NO_COLOR": "1"}
    result = subprocess.run(arguments, cwd=cwd, env=environment, capture_output=True, text=True, timeout=4 * PATIENCE)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


class Page:
    def __init__(self, name):
        blocks = re.findall(r"^```(\w+)\n(.*?)^```", PAGES[name].read_text(), re.DOTALL | re.MULTILINE)
        (self.program,) = (text for language, text in blocks if language in ("ts", "python"))
        (console,) = (text for language, text in blocks if language == "console")
        self.file, self.output = re.fullmatch(r"\$ (?:python|npx tsx) (\S+)\n(.+)", console, re.DOTALL).groups()
        self.setup, *self.for_regions = (text for language, text in blocks if language == "sh")


class Recipe:
    def __init__(self, page, demo, directory, stack):
        self.page, self.demo, self.directory, self.stack = page, demo, directory, stack
        self.program = (directory / page.file.replace(".mts", ".mjs")).read_text()

    def edit(self, old, new):
        assert old in self.program
        self.program = self.program.replace(old, new)

    def run_commands(self, block, *options):
        for program, *arguments in map(shlex.split, block.splitlines()):
            assert program == "tombolo"
            command(*arguments, *options, "-e", self.demo.nodes["us-1"], "--timeout", f"{PATIENCE}s")

    def prepare_for_regions(self):
        self.run_commands("".join(self.page.for_regions))

    def source(self, region):
        """The program, connected to this region."""
        host, port = self.demo.nodes[f"{region}-1"].split(":")
        text = self.program
        addresses = {
            '"localhost:7101"': f'"{host}:{port}", timeout={PATIENCE}, connect_timeout={PATIENCE}',
            "['localhost:7104']": f"['{host}:{int(port) + 3}'], timeout: {PATIENCE * 1000}",
        }
        for old, new in (addresses | LONGER).items():
            text = text.replace(old, new)
        assert "localhost" not in text
        return text

    def node(self, program, now):
        """The program's clock stands still, so that no window ends."""
        clock = f"Date.now = () => {round(now * 1000)};\n"
        return execute("node", "--input-type=module", "-e", clock + program, cwd=self.directory)

    def run_program(self):
        if self.page.file.endswith(".py"):
            return execute(sys.executable, "-c", self.source("us"), cwd=self.directory)
        return self.node(self.source("us"), time.time())

    def call(self, region, *calls, now=0):
        """The results of concurrent calls, such as `contents('alice')`, of a program in TypeScript."""
        functions, _ = self.source(region).split("// Try it.")
        return json.loads(self.node(functions + CALLER.format(",".join(calls)), now))

    def load(self, region):
        """A program in Python, as a module."""
        module = types.ModuleType("recipe")
        exec(self.source(region), vars(module))
        for value in vars(module).values():
            if isinstance(value, tombolo.Client):
                self.stack.callback(value.close)
        return module

    def client(self, region, namespace):
        client = tombolo.Client(self.demo.regions[region], namespace=namespace, timeout=PATIENCE, connect_timeout=30)
        return self.stack.enter_context(client)

    @contextlib.contextmanager
    def partition(self):
        self.demo.do("isolate", "eu")
        try:
            yield
        finally:
            self.demo.do("heal")


@pytest.fixture(scope="session")
def demo():
    # Not pytest's directory, whose path can be too long for the demo's control socket.
    with tempfile.TemporaryDirectory() as directory:
        ready, log, data = (Path(directory, name) for name in ("ready.json", "log", "data"))
        layout = ["--regions", "us,eu", "--nodes", 1, "--shards", 2, "--latency", "2ms"]
        places = ["--base-port", os.environ["TOMBOLO_BASE_PORT"], "--data-dir", data, "--ready-file", ready]
        with running(log, "demo", *layout, *places) as process:
            eventually(lambda: ready.exists() or process.poll() is not None)
            assert ready.exists(), log.read_text()
            yield Demo(json.loads(ready.read_text()))


@pytest.fixture(scope="session")
def project(tmp_path_factory):
    """A reader's directory, with all programs. Their types are checked, and those in TypeScript are compiled."""
    directory = tmp_path_factory.mktemp("project")
    for page in map(Page, PAGES):
        (directory / page.file).write_text(page.program)
    execute(sys.executable, "-m", "mypy", "--strict", *directory.glob("*.py"), cwd=directory)
    # A build of its own, because the suite `typescript` may be replacing the usual one.
    tsc, package = TYPESCRIPT / "node_modules/.bin/tsc", directory / "node_modules/tombolo"
    execute(tsc, "--noCheck", "--outDir", package / "dist", cwd=TYPESCRIPT)
    shutil.copy(TYPESCRIPT / "package.json", package)
    (directory / "node_modules/@types").symlink_to(TYPESCRIPT / "node_modules/@types")
    options = "--strict --noUncheckedIndexedAccess --skipLibCheck --module nodenext --lib es2022 --types node"
    execute(tsc, *options.split(), *directory.glob("*.mts"), cwd=directory)
    return directory


@pytest.fixture
def recipe(request, project, demo, tmp_path, monkeypatch):
    """The recipe that the test is named after, once its program has printed what the page shows."""
    page = Page(request.node.name.removeprefix("test_").replace("_", "-"))
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack:
        recipe = Recipe(page, demo, project, stack)
        recipe.run_commands(page.setup, "--ack-regions", 1)
        assert recipe.run_program() == page.output
        yield recipe
