"""Paths, processes and waiting."""

import contextlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
TOOLS = Path(os.environ["TOOLS"])
PROGRAM = os.environ["TOMBOLO_BIN"]
PATIENCE_SECONDS = 240

# An object of Kubernetes, or values of the chart.
Object = dict[str, Any]


def run(*command: str | Path, stdin: str | None = None) -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=PATIENCE_SECONDS)
    assert result.returncode == 0, f"{command}: {result.stderr}"
    return result.stdout


@contextlib.contextmanager
def background(log: Path, *command: str | Path, **options: Any) -> Iterator[Callable[[], bool]]:
    """Yields a check that the process still runs."""

    def is_running() -> bool:
        assert process.poll() is None, log.read_text()[-2000:]
        return True

    with log.open("a") as file, subprocess.Popen(command, stdout=file, stderr=file, **options) as process:
        try:
            yield is_running
        finally:
            process.kill()


def wait_until(description: str, condition: Callable[[], object]) -> None:
    """An OSError counts as "not yet"."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.3)
    raise AssertionError(f"timed out waiting until {description}")
