"""A glance is the gist of all ranks' stacks. The leader takes it once for all launchers that wonder about a stall."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final

import msgspec

from distroml.model.jobs.evidence.stacks import Stacks
from distroml.runtime.inspection.dumps import fitted
from distroml.runtime.inspection.packing import packed_stacks
from distroml.runtime.inspection.wire import Glance

SHARED_S: Final = 2.0
"""The time from the start of a glance in which it answers further requests.

A launcher waits longer than that between two requests, so it never compares a glance with itself.
"""
MAX_GLANCE_BYTES: Final = 64 * 1024
"""The size limit of a glance. It usually has about 2 kB."""


def glance_of(whole: Stacks) -> Glance:
    """Return the holdup and the oddest stack with packed ranks, and a digest of the ranks' collectives. Pure."""
    progress = msgspec.msgpack.encode([standing.groups for standing in whole.standings])
    left_out = whole.left_out + len(whole.stacks[1:]) + len(whole.unanswered)
    gist = Stacks(stacks=whole.stacks[:1], left_out=left_out, holdup=whole.holdup)
    return Glance(
        stacks=fitted(packed_stacks(gist, MAX_GLANCE_BYTES), MAX_GLANCE_BYTES),
        position=hashlib.sha256(progress).hexdigest()[:16],
    )


class Glances:
    """The glances that are under way, or have begun less than ``SHARED_S`` ago."""

    def __init__(self) -> None:
        self._shared: dict[Hashable, asyncio.Task[Glance]] = {}

    async def share(self, key: Hashable, take: Callable[[], Coroutine[Any, Any, Glance]]) -> Glance:
        """Return the glance that is known under ``key``, or else ``take`` one."""
        if key not in self._shared:
            loop = asyncio.get_running_loop()
            stale_at_s = loop.time() + SHARED_S
            self._shared[key] = task = loop.create_task(take())
            task.add_done_callback(lambda _: loop.call_at(stale_at_s, self._shared.pop, key))
        return await asyncio.shield(self._shared[key])

    def close(self) -> None:
        for task in self._shared.values():
            task.cancel()
