"""The kept results of collectives, against which a new process repeats what the lost one had done."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.script.in_place.collectives.operation import Kind
from distroml.runtime.script.in_place.collectives.scratch import empty_bytes

MAX_KEPT_BYTES = 256 * 2**20
"""Beside the room that two steps need for their gradients."""
MAX_KEPT_RESULTS = 100_000
OPENING = 0
"""Tops of steps are numbered from 1. This number stands for all that comes before the first."""

Section = tuple[str, int]
"""The name of a group, and a top: the collectives of that group from there to the next top."""


class Entry(NamedTuple):
    """A collective that is complete. The lists have an item for each rank of its group."""

    signature: str
    digests: list[int]
    notes: list[bytes]
    result: Tensor | None
    """Bytes, which for gradients may be on a GPU. None: they are first weights, too many to keep."""

    @property
    def has_gradients(self) -> bool:
        """Whether its digests depend on each rank's backward pass."""
        if self.signature == Kind.FIRST_GRADIENT.value:
            return all(self.digests)
        return self.signature.startswith(Kind.GRADIENTS.value)

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.notes)) + (0 if self.result is None else len(self.result))


class Journal:
    """Holds the opening, and all from the top ``kept_from`` on."""

    def __init__(self) -> None:
        self.sections: dict[Section, list[Entry]] = {}
        self.kept_from = OPENING
        self.gradient_room_bytes = 0
        self.has_seen_gradients = False
        self._size_bytes = self._count = 0
        self._spare: dict[int, list[Tensor]] = {}
        self._borrowed: dict[tuple[Section, int], Tensor] = {}
        """The results that lie in DDP's buckets, by the places of their entries."""

    @property
    def excess(self) -> str | None:
        """The limit that it is beyond, in words."""
        if self._count > MAX_KEPT_RESULTS:
            return f"more than {MAX_KEPT_RESULTS} collectives"
        if self._size_bytes > MAX_KEPT_BYTES + self.gradient_room_bytes:
            return f"collectives of more than {MAX_KEPT_BYTES >> 20} MiB"
        return None

    @property
    def last_trained(self) -> int | None:
        """The last top after which it holds an exchange of gradients, if there is any."""
        sections = self.sections.items()
        tops = (top for (_, top), each in sections if any(one.has_gradients for one in each))
        return max(tops, default=None)

    def find(self, section: Section, index: int) -> Entry | None:
        entries = self.sections.get(section, ())
        return entries[index] if index < len(entries) else None

    def add(self, section: Section, entry: Entry, *, is_borrowed: bool = False) -> None:
        """Keep an entry. If its result ``is_borrowed``, the owner of that memory calls ``vacate`` before it writes there."""
        self.has_seen_gradients |= entry.has_gradients
        if section[1] >= self.kept_from:
            entries = self.sections.setdefault(section, [])
            if is_borrowed and entry.result is not None:
                self._borrowed[section, len(entries)] = entry.result
            entries.append(entry)
            self._size_bytes += entry.size_bytes
            self._count += 1

    def vacate(self, addresses: Container[int], device: Callable[[], torch.device]) -> None:
        """Replace the borrowed results at ``addresses`` with copies. ``device`` is asked only if any is still kept."""
        for (section, index), result in list(self._borrowed.items()):
            if result.data_ptr() in addresses:
                entries = self.sections[section]
                entries[index] = entries[index]._replace(result=self.copy_of(result, device()))
                del self._borrowed[section, index]

    def copy_of(self, result: Tensor, device: torch.device) -> Tensor:
        """Return a copy on ``device`` that is complete, so that a recovery may read it on any stream."""
        if device.type == "cpu":
            return self.host_memory(len(result)).copy_(result)
        copy = result.clone()
        torch.accelerator.current_stream(device).synchronize()
        return copy

    def merge(self, sections: Mapping[Section, list[Entry]]) -> None:
        """Take from another rank's what this one lacks."""
        for section, entries in sections.items():
            own = self.sections.setdefault(section, [])
            own += entries[len(own) :]
        self._measure()

    def drop_before(self, top: int, *, reuses: bool = False) -> None:
        """``reuses``: no backward pass is under way, which might still read its results."""
        self.kept_from = max(self.kept_from, top)
        if dropped := [one for one in self.sections if OPENING < one[1] < top]:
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
        """Keep nothing any more."""
        self.sections, self._spare, self._borrowed, self.kept_from = {}, {}, {}, 2**62
        self._measure()

    def host_memory(self, size_bytes: int) -> Tensor:
        """Return memory for a sum, if possible that of a dropped one: new memory costs a fault for each page."""
        spare = self._spare.get(size_bytes)
        return spare.pop() if spare else empty_bytes(size_bytes)

    def _measure(self) -> None:
        self._count = sum(map(len, self.sections.values()))
        self._size_bytes = sum(one.size_bytes for each in self.sections.values() for one in each)
