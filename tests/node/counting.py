"""Three real nodes in one event loop, in virtual time, and a count of the Python calls that they make."""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from distroml.local_cluster import free_ports
from distroml.node.config.checked import load
from distroml.node.lifecycle import Node
from tests.consensus.live import until

SHOWN_FUNCTIONS = 25
STILL_LIMIT_S = 5.0
"""Real time without any input after which a clock that stands still lets the next timer fire."""
LATE_S = 0.001
"""A real selector wakes a little late, too."""


class Clock(selectors.DefaultSelector):
    """An event loop's selector, and its virtual time: that moves on to the next timer when there is nothing else to do."""

    def __init__(self) -> None:
        super().__init__()
        self._now_s = 1000.0
        self.stands_still = False
        """No timer fires, so that what is counted has no periodic work in it."""
        self.wakeups = 0
        """How often the loop had nothing to do and a timer ended that."""

    def monotonic(self) -> float:
        return self._now_s

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not timeout:
            return super().select(timeout)
        ready = super().select(STILL_LIMIT_S if self.stands_still else 0)
        if not ready:
            self._now_s += timeout + LATE_S
            self.wakeups += 1
        return ready


class Loop(asyncio.SelectorEventLoop):
    """Does the work of threads at once and uncounted, so that the speed of the disk does not decide what is batched."""

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        done, counting = self.create_future(), sys.getprofile()
        sys.setprofile(None)
        try:
            self.call_soon(_settle, done, done.set_result, func(*args))
        except Exception as error:
            self.call_soon(_settle, done, done.set_exception, error)
        finally:
            sys.setprofile(counting)
        return done


def _settle(done: asyncio.Future[Any], settle: Callable[[Any], None], outcome: object) -> None:
    if not done.cancelled():
        settle(outcome)


class Calls:
    """Counts the calls of Python functions in this thread, those of libraries too, while it is entered."""

    def __init__(self) -> None:
        self._counts: Counter[CodeType] = Counter()

    def __enter__(self) -> Calls:
        sys.setprofile(self._note)
        return self

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)
        for code in [code for code in self._counts if code.co_filename == __file__]:
            del self._counts[code]

    def per(self, units: float) -> float:
        return self._counts.total() / units

    def most(self, units: float) -> str:
        """A table of the functions that were called most."""
        return "\n".join(
            f"{count / units:10.1f}  {'/'.join(Path(code.co_filename).parts[-2:])}: {code.co_qualname}"
            for code, count in self._counts.most_common(SHOWN_FUNCTIONS)
        )

    def _note(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            self._counts[frame.f_code] += 1


@contextlib.asynccontextmanager
async def three_nodes(directory: Path) -> AsyncIterator[list[Node]]:
    """Voters without slots that have all registered."""
    ports = iter(free_ports(6))
    peers = ",".join(f"{name}=127.0.0.1:{next(ports)}" for name in "abc")
    nodes = []
    for name in "abc":
        flags = ["--name", name, "--peers", peers, "--http", f"127.0.0.1:{next(ports)}"]
        flags += ["--slots", "0", "--data-dir", str(directory / name)]
        nodes.append(Node(load(flags, {}), 1))
    running = [asyncio.create_task(node.run(asyncio.Event())) for node in nodes]
    try:
        await until(
            lambda: all(
                node.registration.done and len(node.replica.state.nodes) == 3 for node in nodes
            ),
            "three registered nodes",
            60,
        )
        yield nodes
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
