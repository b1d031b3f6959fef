"""Programs that were written for a release keep working. `scripts/record-interfaces` records each release."""

import re
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import interface
import tombolo
from support import ROOT, Demo, start_demo
from test_package import check_program

RECORDED = ROOT / "tests" / "released"
RELEASES = sorted(listing.parent.name for listing in RECORDED.glob("*/python.txt"))


@pytest.mark.parametrize("release", RELEASES)
def test_names_and_signatures_have_only_listed_breaks(release: str) -> None:
    released = interface.parse((RECORDED / release / "python.txt").read_text())
    assert "Client" in released["tombolo"]
    listed = re.findall(r"<!-- breaks python: (.*) -->", (ROOT / "CHANGELOG.md").read_text())
    unlisted = [line for line in interface.breaks(released, interface.describe(ROOT)) if line not in listed]
    assert unlisted == [], "see docs/reference/compatibility.md"


@pytest.mark.parametrize("release", RELEASES)
def test_the_examples_of_a_release_run(release: str, secure: Demo, connect: Callable[..., Any]) -> None:
    # The examples need namespaces that nothing else has written.
    with tempfile.TemporaryDirectory() as directory, start_demo(Path(directory), 1) as demo:
        # Conflicts for the examples to settle.
        us, eu = (connect("sync", endpoints) for endpoints in demo.regions.values())
        carts = us.create_namespace("carts", "siblings", ack_regions=1)
        in_us, in_eu = (side.with_session(tombolo.Session()) for side in (us, eu))
        with demo.partitioned():
            for side in (in_us, in_eu):
                side.put("disputed", "v")
                side.namespace("carts").put("ada", "lemons")
        in_eu.await_replication(1)
        in_eu.namespace("carts").await_replication(1)

        program = (RECORDED / release / "examples.py").read_text().replace(".shop.", f".{secure.cluster_id}.")
        # The upgrade step of 0.7 for locks in a cluster with several regions.
        program = program.replace('db.lock("report", ', 'db.lock("report", regional=True, ')
        addresses = {
            **dict.fromkeys(["localhost:7101", "localhost:7105", "10.0.0.1:7101", "10.0.0.2:7101"], demo.nodes["us-1"]),
            **dict.fromkeys(["localhost:7113", "10.1.0.1:7101"], demo.nodes["eu-1"]),
            **dict.fromkeys(re.findall(r'"([\w.:]+)", tls=', program), secure.nodes["us-1"]),
        }
        check_program(program, addresses, secure.directory, path=ROOT / "clients" / "python" / "src")
        assert carts.get("ada") == b"lemons, lemons"
        assert [conflict.review.outcome for conflict in us.conflicts.list("disputed")] == ["kept"]


PACKAGE = """
__all__ = ["Client", "Entry", "Failure"]
Data: TypeAlias = str | bytes
class Failure(ValueError):
    def __init__(self) -> None:
        self.reason = None
class Options(TypedDict, total=False):
    timeout: float
@dataclass
class Entry:
    key: bytes
    size: int = 0
class Scope: ...
class Keys:
    def __init__(self, scope: Scope) -> None: ...
    def get(self, key: Data, limit: int = 1, *, level: Literal["a", "b"] = "a", **more: Unpack[Options]) -> Entry: ...
class Client(Keys):
    @property
    def name(self) -> str: ...
"""
BREAKING = [
    ('"Entry", ', ""),
    ("def get", "def read"),
    ("def get", "async def get"),
    ("Client(Keys)", "Client"),
    ("key: Data", "name: Data"),
    ("key: Data,", "key: Data, /,"),
    ("limit: int = 1, *", "*, limit: int = 1"),
    ("limit: int = 1", "limit: int"),
    ("*, ", "*, region: str, "),
    ("str | bytes", "bytes"),
    ('"a", "b"', '"a", "c"'),
    ("timeout: float", "deadline: float"),
    ("-> Entry", "-> Entry | None"),
    ("    @property\n", ""),
    ("(ValueError)", "(Exception)"),
    ("self.reason", "self._reason"),
    ("    size: int = 0\n", ""),
    ("size: int = 0", "size: int"),
]
HARMLESS = [
    ("Keys", "Base"),
    ("Options", "ReadOptions"),
    ("scope: Scope", "scope: Scope, name: str"),
    ("*, ", "*, region: str = '', "),
    ("str | bytes", "str | bytes | memoryview"),
    ('"a", "b"', '"a", "b", "c"'),
    ("size: int = 0", "size: int = 0\n    time: int = 0"),
    ("class Client(Keys):", "class Client(Keys):\n    def put(self, key: Data) -> None: ..."),
]


@pytest.mark.parametrize(("old", "new"), BREAKING + HARMLESS)
def test_the_comparison_notices_only_what_breaks_programs(old: str, new: str, tmp_path: Path) -> None:
    file = tmp_path / "clients" / "python" / "src" / "tombolo" / "__init__.py"
    file.parent.mkdir(parents=True)
    file.write_text(PACKAGE)
    released = interface.parse(interface.render(interface.describe(tmp_path)))
    assert old in PACKAGE
    file.write_text(PACKAGE.replace(old, new))
    assert bool(interface.breaks(released, interface.describe(tmp_path))) == ((old, new) in BREAKING)
