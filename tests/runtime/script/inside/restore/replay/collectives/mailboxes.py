"""Hundreds of ranks in one process, a thread each, whose messages are counted and need no sockets."""

from __future__ import annotations

import queue
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace
from typing import TypeVar

from distroml.runtime.training.communication.collectives import Group

TIMEOUT_S = 60.0
Result = TypeVar("Result")


class MailGroup(Group):
    """As in Gloo, the messages of a route stay in order, and may be shorter than their buffers."""

    check = staticmethod(lambda: None)
    waiting = staticmethod(nullcontext)

    def __init__(self, rank: int, hosts: Sequence[int], boxes: dict) -> None:
        self.rank, self.world_size, self.host = rank, len(hosts), str(hosts[rank])
        self._boxes = boxes
        self.reset()

    def reset(self) -> None:
        self.messages = 0
        self.sent_to, self.talked_to = Counter[int](), set[int]()

    def on(self, device):
        return self

    def post(self, sends, receives, route):
        for values, rank in sends:
            self._box(self.rank, rank, route).put(values.clone())
            self.sent_to[rank] += len(values)
        self.messages += len(sends)
        self.talked_to |= {rank for _, rank in (*sends, *receives)}

        def wait() -> None:
            for buffer, rank in receives:
                values = self._box(rank, self.rank, route).get(timeout=TIMEOUT_S)
                buffer[: len(values)].copy_(values)

        return SimpleNamespace(wait=wait)

    def _box(self, source: int, target: int, route) -> queue.SimpleQueue:
        return self._boxes.setdefault((source, target, route.number), queue.SimpleQueue())


def run_on(hosts: Sequence[int], work: Callable[[MailGroup], Result]) -> list[Result]:
    """Return the result of ``work`` on each rank, given the host of each."""
    boxes: dict = {}
    groups = [MailGroup(rank, hosts, boxes) for rank in range(len(hosts))]
    with ThreadPoolExecutor(len(hosts)) as threads:
        results = list(threads.map(work, groups))
    assert all(box.empty() for box in boxes.values())
    return results
