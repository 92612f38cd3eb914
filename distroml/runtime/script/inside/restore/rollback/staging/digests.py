"""Fetches the digests of ``state.capture.digests`` on side streams, so that the host need not wait for the device."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.restore.rollback.staging.streams import (
    Events,
    SideStreams,
    has_streams,
    have_passed,
)
from distroml.runtime.script.inside.state.capture.digests import Summaries
from distroml.runtime.training.state.values.pinned import PinnedMemory


class Digests:
    """The digests of some tensors. Each ``start`` overwrites the previous ones.

    Args:
        is_quiet: whether to leave it to others to warn if memory cannot be pinned.
    """

    def __init__(self, streams: SideStreams, *, is_quiet: bool = False) -> None:
        self._streams, self._pinned = streams, PinnedMemory("" if is_quiet else "memory snapshots")
        self._sums, self._summaries = Summaries([]), list[memoryview]()
        self._arrived: Events = {}

    @property
    def are_ready(self) -> bool:
        return have_passed(self._arrived)

    def start(self, tensors: Sequence[Tensor]) -> None:
        """Queue the sums on the current streams, and their way to the host on the side streams."""
        sums = Summaries(tensors)
        blocks = sums.blocks
        queued = {device: block for device, block in blocks.items() if has_streams(block)}
        self._streams.add(queued.values())
        with self._streams.current():
            blocks.update(
                zip(queued, self._pinned.copy([*queued.values()], waits=False), strict=True)
            )
            self._arrived = self._streams.mark()
        for device, block in queued.items():
            block.record_stream(self._streams.by_device[device])
        self._sums, self._summaries = sums, sums.summaries()

    def wait(self) -> None:
        for event in self._arrived.values():
            event.synchronize()

    def result(self) -> list[Digest]:
        """Return the digests, once they are ready."""
        return self._sums.digests()

    def contents(self, index: int) -> memoryview:
        """Return the bytes of a tensor that is smaller than ``ROW_BYTES``, once the digests are ready."""
        return self._summaries[index]
