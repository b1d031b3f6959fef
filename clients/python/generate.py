"""Writes the generated parts of the package. Run it with `scripts/lib/test-python --generate`.

* `_proto`: the message classes, from `proto/tombolo/v1`.
* `_sync`: the synchronous client, from `_async`. Only `io.py` is written by hand in both.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
PACKAGE = HERE / "src" / "tombolo"
PROTOS = HERE.parent.parent / "proto" / "tombolo" / "v1"
USED_PROTOS = ["cluster", "conflict", "history", "kv", "namespace", "overview", "policy", "types", "watch"]
# Only because `namespace` imports them.
USED_PROTOS += ["backup", "region"]
BY_HAND = {"__init__.py", "io.py"}

SYNC_WORDS = [
    (r"\basync (def|for|with)\b", r"\1"),
    (r"\bawait ", ""),
    (r"\b__a(enter|exit|iter|next)__\b", r"__\1__"),
    (r"\bAwaitable\[(\w+)\]", r"\1"),
    (r"\bAwaitable, ", ""),
    (r"\bAsyncIterator\b", "Iterator"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
]


def messages() -> dict[Path, str]:
    """Compiles the protos under another package name, so that a program can also load its own stubs."""
    with tempfile.TemporaryDirectory() as directory:
        copies = Path(directory, "tombolo", "_proto")
        copies.mkdir(parents=True)
        for name in USED_PROTOS:
            text = (PROTOS / f"{name}.proto").read_text()
            text = text.replace("package tombolo.v1;", "package tombolo._proto;")
            (copies / f"{name}.proto").write_text(text.replace('import "tombolo/v1/', 'import "tombolo/_proto/'))
        sources = [f"tombolo/_proto/{name}.proto" for name in USED_PROTOS]
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--python_out=.", "--pyi_out=."]
        subprocess.run(protoc + sources, cwd=directory, check=True)
        # The check would demand the compiler's version of protobuf; the code runs on those in pyproject.toml.
        check = re.compile(r"^from .* import runtime_version .*\n|^_runtime_version\.Validate[^)]*\)\n", re.MULTILINE)
        return {PACKAGE / "_proto" / path.name: check.sub("", path.read_text()) for path in copies.glob("*_pb2.*")}


def synchronous() -> dict[Path, str]:
    files = {}
    for source in (PACKAGE / "_async").glob("*.py"):
        if source.name in BY_HAND:
            continue
        target = PACKAGE / "_sync" / source.name
        text = f"# Generated from _async/{source.name} by generate.py. Do not edit.\n{source.read_text()}"
        for pattern, replacement in SYNC_WORDS:
            text = re.sub(pattern, replacement, text)
        for command in (["check", "--select=I", "--fix-only"], ["format"]):
            ruff = [sys.executable, "-m", "ruff", *command, "--quiet", "--stdin-filename", str(target)]
            text = subprocess.run(ruff, cwd=HERE, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout
        files[target] = text
    return files


def changes() -> dict[Path, str | None]:
    """The files that are out of date, each with its new text, or `None` if it has no source."""
    wanted = messages() | synchronous()
    found = [*PACKAGE.glob("_proto/*.py*"), *PACKAGE.glob("_sync/*.py")]
    present = {path: path.read_text() for path in found if path.name not in BY_HAND}
    return {path: wanted.get(path) for path in sorted({*wanted, *present}) if wanted.get(path) != present.get(path)}


if __name__ == "__main__":
    for path, text in changes().items():
        if text is None:
            path.unlink()
        else:
            path.write_text(text)
        print(path.relative_to(HERE))
