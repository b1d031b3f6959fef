# Generated from _async/jobs.py by generate.py. Do not edit.
"""Runs the parts of a large call side by side."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from time import monotonic
from typing import TypeVar

from .io import Job, Runtime

Part = TypeVar("Part")
T = TypeVar("T")
CONCURRENT_PARTS = 8


def gather(runtime: Runtime, parts: Iterable[Part], start: Callable[[Part], Job[list[T]]]) -> list[T]:
    """The results of all parts, in any order. After an error, no further part starts."""
    waiting, results = list(parts), []
    running: set[Job[list[T]]] = set()
    try:
        while waiting or running:
            while waiting and len(running) < CONCURRENT_PARTS:
                running.add(start(waiting.pop()))
            runtime.wait(running, monotonic() + 1)
            for job in [job for job in running if job.done()]:
                running.remove(job)
                results.extend(job.result())
    finally:
        for job in running:
            runtime.discard(job)
    return results
