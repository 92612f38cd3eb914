"""The journal of collective results, against which a replacement process replays the work of the lost process."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.collectives.headers import Comparison
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind
from distroml.runtime.script.inside.restore.replay.collectives.scratch import empty_bytes
from distroml.runtime.training.communication.device import CPU

MAX_KEPT_BYTES = 256 * 2**20
"""The journal's size limit, in addition to the space for the gradients of two steps."""
MAX_KEPT_RESULTS = 100_000
MAX_KEPT_ON_GPU_BYTES = 64 * 2**20
"""The total size up to which results other than gradient sums stay on the GPU that has them."""
OPENING = 0
"""The boundary number for everything before the first step. Step boundaries are numbered from 1."""

Section = tuple[str, int]
"""A journal key (group name, step boundary) for the group's collectives up to the next boundary."""
Reach = tuple[int, int]
"""A position among the default group's collectives: a step boundary, and the number of collectives since."""


class Entry(NamedTuple):
    """The record of a completed collective, which is the same on all ranks."""

    signature: str
    digests: list[int]
    """The digest of each rank's input. It is empty for the default group, whose ranks have holders for that."""
    result: Tensor | None
    """The result as bytes (for gradients possibly on a GPU), or None for initial weights too large to store."""
    comparison: Comparison | None = None
    all_have_digests: bool = False
    """Whether no rank's digest was 0."""

    @property
    def has_gradients(self) -> bool:
        """Whether the entry's digests depend on each rank's backward pass."""
        if self.signature == Kind.FIRST_GRADIENT.value:
            return self.all_have_digests
        return self.signature.startswith(Kind.GRADIENTS.value)

    @property
    def size_bytes(self) -> int:
        return 0 if self.result is None else len(self.result)

    @property
    def gpu_bytes(self) -> int:
        """The size of a result that is on a GPU and is no gradient sum; otherwise 0."""
        result = self.result
        return 0 if result is None or result.is_cpu or self.has_gradients else len(result)


class Journal:
    """The results of the collectives before the first step, and of all since step boundary ``kept_from``."""

    def __init__(self) -> None:
        self.sections: dict[Section, list[Entry]] = {}
        self.kept_from = OPENING
        self.gradient_room_bytes = 0
        self.has_seen_gradients = False
        self._size_bytes = self._gpu_bytes = self._count = 0
        self._spare: dict[int, list[Tensor]] = {}
        self._borrowed: dict[tuple[Section, int], Tensor] = {}
        """The results that still alias DDP's buckets, by section and index."""

    @property
    def excess(self) -> str | None:
        """A description of the limit that the journal exceeds, or None."""
        if self._count > MAX_KEPT_RESULTS:
            return f"more than {MAX_KEPT_RESULTS} collectives"
        if self._size_bytes > MAX_KEPT_BYTES + self.gradient_room_bytes:
            return f"collectives of more than {MAX_KEPT_BYTES >> 20} MiB"
        return None

    @property
    def last_trained(self) -> int | None:
        """The latest step boundary that is followed by a journaled gradient exchange, or None."""
        sections = self.sections.items()
        boundaries = (
            boundary
            for (_, boundary), entries in sections
            if any(entry.has_gradients for entry in entries)
        )
        return max(boundaries, default=None)

    def opening(self) -> dict[Section, list[Entry]]:
        """Return the sections before the first step, with their results in host memory."""
        return {
            section: [
                entry if entry.result is None else entry._replace(result=entry.result.cpu())
                for entry in entries
            ]
            for section, entries in self.sections.items()
            if section[1] == OPENING
        }

    def find(self, section: Section, index: int) -> Entry | None:
        entries = self.sections.get(section, ())
        return entries[index] if index < len(entries) else None

    def add(self, section: Section, entry: Entry, *, is_borrowed: bool = False) -> None:
        """Append an entry to a section, unless the section has already been dropped.

        With ``is_borrowed``, the owner of the result's memory must call ``vacate`` before overwriting it.
        """
        self.has_seen_gradients |= entry.has_gradients
        if section[1] >= self.kept_from:
            entries = self.sections.setdefault(section, [])
            if is_borrowed and entry.result is not None:
                self._borrowed[section, len(entries)] = entry.result
            entries.append(entry)
            self._size_bytes += entry.size_bytes
            self._gpu_bytes += entry.gpu_bytes
            self._count += 1

    def vacate(self, addresses: Container[int], device: Callable[[], torch.device]) -> None:
        """Copy the results that still alias DDP's buckets at ``addresses``, so that the buckets can be overwritten.

        ``device`` returns where to store the copies, and is called only if there are any.
        """
        for (section, index), result in list(self._borrowed.items()):
            if result.data_ptr() in addresses:
                entries = self.sections[section]
                entries[index] = entries[index]._replace(result=self.copy_of(result, device()))
                del self._borrowed[section, index]

    def copy_of(self, result: Tensor, device: torch.device) -> Tensor:
        """Copy ``result`` to ``device`` synchronously, so that a recovery may read it on any stream."""
        if device.type == "cpu":
            return self.host_memory(len(result)).copy_(result)
        copy = result.clone()
        torch.accelerator.current_stream(device).synchronize()
        return copy

    def keep(self, section: Section, result: Tensor) -> Tensor:
        """Return a copy of a GPU's ``result`` for ``section``. One that is never dropped goes to host memory."""
        fits = self._gpu_bytes + len(result) <= MAX_KEPT_ON_GPU_BYTES
        return self.copy_of(result, result.device if fits and section[1] != OPENING else CPU)

    def merge(self, sections: Mapping[Section, list[Entry]]) -> None:
        """Add the entries of another rank's journal that are missing from this journal."""
        for section, entries in sections.items():
            own = self.sections.setdefault(section, [])
            own += entries[len(own) :]
        self._measure()

    def drop_before(self, boundary: int, *, reuses: bool = False) -> None:
        """Drop the sections before ``boundary``, except those before the first step.

        Args:
            reuses: recycle their gradient buffers. This is safe only while no backward pass might still read them.
        """
        self.kept_from = max(self.kept_from, boundary)
        if dropped := [key for key in self.sections if OPENING < key[1] < boundary]:
            self._spare = {}
        for section in dropped:
            for index, entry in enumerate(self.sections.pop(section)):
                is_own, result = self._borrowed.pop((section, index), None) is None, entry.result
                if (
                    reuses
                    and is_own
                    and entry.has_gradients
                    and result is not None
                    and result.is_cpu
                ):
                    self._spare.setdefault(len(result), []).append(result)
        self._measure()

    def close(self) -> None:
        """Drop all entries and stop recording."""
        self.sections, self._spare, self._borrowed, self.kept_from = {}, {}, {}, 2**62
        self._measure()

    def host_memory(self, size_bytes: int) -> Tensor:
        """Return a host buffer for a sum, recycled if possible, because new memory costs a fault per page."""
        spare = self._spare.get(size_bytes)
        return spare.pop() if spare else empty_bytes(size_bytes)

    def _measure(self) -> None:
        kept = [entry for entries in self.sections.values() for entry in entries]
        self._count = len(kept)
        self._gpu_bytes = sum(entry.gpu_bytes for entry in kept)
        self._size_bytes = sum(entry.size_bytes for entry in kept)
