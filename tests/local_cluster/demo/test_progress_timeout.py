"""The demo gives up at a standstill, and not because a machine is slow."""

from __future__ import annotations

import asyncio

from distroml.local_cluster.demo.progress_timeout import ProgressTimeout


class Deadline:
    """Counts how often it was moved."""

    moved = 0

    def reschedule(self, when: float | None) -> None:
        assert when is not None
        assert when > asyncio.get_running_loop().time()
        self.moved += 1


async def moves(steps: list[int]) -> int:
    deadline = Deadline()
    timeout = ProgressTimeout(deadline)
    for step in steps:
        timeout.reached(step)
    return deadline.moved


def test_each_new_step_gives_more_time() -> None:
    assert asyncio.run(moves([0, 1, 2, 900])) == 3


def test_repeated_steps_do_not_extend_the_timeout() -> None:
    assert asyncio.run(moves([5, 5, 3, 4, 5, 2])) == 1
