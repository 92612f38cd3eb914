"""The digests of ``state.capture.digests`` in two steps, so that the host need not wait for the device."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.restore.rollback.staging.streams import (
    Events,
    SideStreams,
    has_streams,
    have_passed,
)
from distroml.runtime.script.inside.state.capture.digests import ROW_WORDS, digest_of
from distroml.runtime.training.state.values.pinned import PinnedMemory
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view
from distroml.runtime.training.state.values.words import WORD_BYTES, rows_of_words

ROW_BYTES: Final = WORD_BYTES * ROW_WORDS
"""The size below which a tensor's summary is its contents."""


class Digests:
    """The digests of some tensors. Each ``start`` overwrites the previous ones.

    Args:
        is_quiet: whether to leave it to others to warn if memory cannot be pinned.
    """

    def __init__(self, streams: SideStreams, *, is_quiet: bool = False) -> None:
        self._streams, self._pinned = streams, PinnedMemory("" if is_quiet else "memory snapshots")
        self._sizes: list[int] = []
        self._summaries: list[memoryview] = []
        self._arrived: Events = {}

    @property
    def are_ready(self) -> bool:
        return have_passed(self._arrived)

    def start(self, tensors: Sequence[Tensor]) -> None:
        """Queue the sums on the current streams, and their way to the host on the side streams."""
        ends, places = Counter[torch.device](), []
        for tensor in tensors:
            begin, size = ends[device := tensor.device], _summary_bytes(tensor.nbytes)
            places.append((device, slice(begin, begin + size)))
            ends[device] += size + -size % WORD_BYTES
        blocks = {at: torch.zeros(end, dtype=torch.uint8, device=at) for at, end in ends.items()}
        for tensor, (device, place) in zip(tensors, places, strict=True):
            _summarize(tensor, blocks[device][place])
        queued = {device: block for device, block in blocks.items() if has_streams(block)}
        self._streams.add(queued.values())
        with self._streams.current():
            blocks.update(
                zip(queued, self._pinned.copy([*queued.values()], waits=False), strict=True)
            )
            self._arrived = self._streams.mark()
        for device, block in queued.items():
            block.record_stream(self._streams.by_device[device])
        views = {device: tensor_view(block) for device, block in blocks.items()}
        self._sizes = [tensor.nbytes for tensor in tensors]
        self._summaries = [views[device][place] for device, place in places]

    def wait(self) -> None:
        for event in self._arrived.values():
            event.synchronize()

    def result(self) -> list[Digest]:
        """Return the digests, once they are ready."""
        return [*map(digest_of, self._sizes, self._summaries)]

    def contents(self, index: int) -> memoryview:
        """Return the bytes of a tensor that is smaller than ``ROW_BYTES``, once the digests are ready."""
        return self._summaries[index]


def digests_now(tensors: Sequence[Tensor]) -> list[Digest]:
    """Return the digests, and wait for the devices."""
    digests = Digests(SideStreams())
    digests.start(tensors)
    digests.wait()
    return digests.result()


def _summary_bytes(size: int) -> int:
    rows, rest = divmod(size, ROW_BYTES)
    return int(ROW_BYTES + WORD_BYTES * rows + rest if rows else max(1, rest))


def _summarize(tensor: Tensor, summary: Tensor) -> None:
    """Write the sums of a tensor's columns and rows, and then the bytes that fill no row."""
    if not tensor.numel():
        return
    rest = flat_bytes(tensor.detach())
    if tensor.nbytes >= ROW_BYTES:
        table, rest = rows_of_words(rest, ROW_WORDS)
        sums = summary[: len(summary) - len(rest)].view(torch.int64)
        torch.sum(table, 0, out=sums[:ROW_WORDS])
        torch.sum(table, 1, out=sums[ROW_WORDS:])
        summary = summary[len(summary) - len(rest) :]
    summary.copy_(rest)
