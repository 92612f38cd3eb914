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
        self._left_out: set[int] = set()

    @property
    def are_ready(self) -> bool:
        return have_passed(self._arrived)

    def start(self, tensors: Sequence[Tensor]) -> None:
        """Queue the sums on the current streams, and their way to the host on the side streams."""
        self.lay_out(tensors)
        for index, tensor in enumerate(tensors):
            self.add(index, tensor)
        self.fetch()

    def lay_out(self, tensors: Sequence[Tensor]) -> None:
        """Begin ``start`` in parts: ``add`` follows for each tensor, and then ``fetch``."""
        self._sums, self._left_out = Summaries(tensors), set()

    def add(self, index: int, tensor: Tensor, offset: int = 0) -> None:
        self._sums.add(index, tensor, offset)

    def leave_out(self, index: int) -> None:
        """Give a tensor an empty digest. Sums that are missing would pass for those of zeros."""
        self._left_out.add(index)

    def fetch(self) -> None:
        blocks = self._sums.blocks
        queued = {device: block for device, block in blocks.items() if has_streams(block)}
        self._streams.add(queued.values())
        with self._streams.current():
            blocks.update(
                zip(queued, self._pinned.copy([*queued.values()], waits=False), strict=True)
            )
            self._arrived = self._streams.mark()
        for device, block in queued.items():
            block.record_stream(self._streams.by_device[device])
        self._summaries = self._sums.summaries()

    def wait(self) -> None:
        for event in self._arrived.values():
            event.synchronize()

    def result(self) -> list[Digest]:
        """Return the digests, once they are ready."""
        return [b"" if at in self._left_out else one for at, one in enumerate(self._sums.digests())]

    def contents(self, index: int) -> memoryview:
        """Return the bytes of a tensor that is smaller than ``ROW_BYTES``, once the digests are ready."""
        return self._summaries[index]
