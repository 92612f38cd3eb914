"""One run of a script's ranks, on a plain disk or in a world, and what they recorded."""

from __future__ import annotations

import contextlib
import fcntl
import marshal
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.runtime.workspace.workdir.world import until

Point = tuple[int, str, int, float] | tuple[()]
"""Rank, kind, number, and how long the script hangs there; empty: it does not die."""


class Event(NamedTuple):
    kind: str
    rank: int
    node: str
    at_s: float
    value: Any


class Run:
    """``pace`` is the factor for the times in the script."""

    def __init__(
        self, outside: Path, script: Path, nodes: str, pace: float = 0.0, death: Point = ()
    ) -> None:
        self._outside, self._nodes = outside, nodes
        self._told = {"outside": str(outside), "script": str(script), "nodes": nodes}
        self._told |= {"pace": pace, "death": death}
        outside.mkdir()
        (outside / "record").touch()
        for group in ("train", "save"):
            for rank in range(len(nodes)):
                os.mkfifo(outside / f"{group}-{rank}")

    def line(self, rank: int) -> str:
        """For a process that has ``step`` and ``saved``."""
        told, here = self._told | {"rank": rank}, str(Path(__file__).parent)
        return f"import sys; sys.path.append({here!r}); import probe; probe.run({told!r}, step, saved)\n"

    def on_plain_disk(self, directory: Path) -> Run:
        with contextlib.ExitStack() as stack:
            processes = []
            for rank in range(len(self._nodes)):
                line = f"step = saved = lambda: None; {self.line(rank)}"
                process = subprocess.Popen([sys.executable, "-SI", "-c", line], cwd=directory)
                processes.append(stack.enter_context(process))
                stack.callback(process.kill)
            await_end(processes)
        return self

    @contextlib.contextmanager
    def between_operations(self) -> Iterator[None]:
        with (self._outside / "lock").open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def events(self, *kinds: str) -> list[Event]:
        found = []
        with (self._outside / "record").open("rb") as file, contextlib.suppress(EOFError):
            while True:
                found.append(Event(*marshal.load(file)))
        return [one for one in found if one.kind in kinds]

    def by_rank(self, kind: str) -> dict[int, Any]:
        return {one.rank: one.value for one in self.events(kind)}


def await_end(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    def has_ended() -> bool:
        codes = [process.poll() for process in processes]
        return any(codes) or None not in codes

    until(has_ended, "the end of all ranks or the death of one")
