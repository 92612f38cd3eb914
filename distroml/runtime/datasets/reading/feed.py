"""The samples of each step, for some logical shards. The order is known, so chunks are fetched before they are needed."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from msgspec import Struct

from distroml.runtime.data.keyed import Numbers
from distroml.runtime.data.mixing import MixedOrder
from distroml.runtime.data.order import Schedule
from distroml.runtime.datasets.reading.decoded import DecodedChunks
from distroml.runtime.datasets.reading.waits import Check

if TYPE_CHECKING:
    from distroml.runtime.datasets.reading.dataset import Dataset

AHEAD_STEPS = 32
AHEAD_BYTES = 256 * 1024**2
"""Chunks are fetched for so many steps, but beyond the next one no more than this much before their first use."""
PLANNED_STEPS, PLANNED_SAMPLES = 32, 16_384
"""Steps are worked out many at a time, within these limits: for few samples numpy's calls cost more than their work."""


class Share(NamedTuple):
    """What one logical shard has of one batch."""

    samples: list[Any]
    ids: Numbers
    is_stand_in: bool
    """The batch has nothing for this shard; these samples are another's, and must not count."""


class Place(Struct, frozen=True, gc=False, kw_only=True):
    """The sample that a logical shard reads next of a dataset."""

    dataset: str
    shard: int
    epoch: int
    file: str
    sample: int
    """Its number in the file, from 0."""
    id: int


@dataclass(slots=True)
class _Planned:
    """One step, for the shards that are read here."""

    step: int
    sizes: list[int]
    ids: Numbers
    epochs: list[int]
    rows: list[int]
    """The number of each sample in its chunk."""
    slots: list[int]
    """The place of each sample's chunk in ``keys``."""
    keys: list[int]
    needed_until: list[int]
    """The last step that may need each of these chunks."""
    new_bytes: int = 0
    """Of the chunks that no earlier step holds."""


class Feed:
    """Any step may be asked for; it reads ahead for those that follow. For one thread.

    Args:
        end_step: nothing is read ahead for this step and later ones; None: there is no end.
        stride: from one step to the next, where several processes take them in turn.
    """

    def __init__(
        self,
        dataset: Dataset,
        schedule: Schedule,
        seed: int,
        *,
        end_step: int | None = None,
        stride: int = 1,
    ) -> None:
        self._dataset, self._schedule, self._seed = dataset, schedule, seed
        self.end_step, self._stride = end_step, stride
        members = dataset.members
        orders = [member.order(seed) for member in members]
        self._order = MixedOrder(orders, [member.weight for member in members], schedule)
        self._chunks = DecodedChunks(members, in_order=True)
        self._shards: tuple[tuple[int, ...], int] = ((), 0)
        self._coming: deque[_Planned] = deque()
        """The present step and those after it whose chunks are held."""
        self._planned: Iterator[_Planned] = iter(())
        self._needed_until: dict[int, int] = {}
        self._expiring: defaultdict[int, list[int]] = defaultdict(list)

    def take(
        self, step: int, shards: Sequence[int], count: int, check: Check | None = None
    ) -> list[Share]:
        """What ``shards``, of ``count`` logical shards, have of the batch of a step. Raises as ``DecodedChunks.get``."""
        present = self._go_to(step, (tuple(shards), count))
        chunks = self._chunks.get(present.keys, check)
        self._read_ahead()  # only now, so that the first batch has the store to itself
        samples = [chunks[slot][row] for slot, row in zip(present.slots, present.rows, strict=True)]
        ids = present.ids
        samples = self._dataset.transforms.apply(samples, self._seed, present.epochs, ids.tolist())
        cuts = np.cumsum([0, *map(abs, present.sizes)]).tolist()
        return [
            Share(samples[begin:end], ids[begin:end], size < 0)
            for (begin, end), size in zip(pairwise(cuts), present.sizes, strict=True)
        ]

    def drawn(self, step: int) -> list[int]:
        """How far each member has come before a step, in samples over all of its epochs."""
        return self._order.drawn(step)

    def places(self, step: int, count: int, shards: Sequence[int] | None = None) -> list[Place]:
        """The first sample that each logical shard has of each member in a step. Nothing is fetched."""
        shards = range(count) if shards is None else shards
        draws = self._order.draws(range(step, step + 1), shards, count)
        places, begin = [], 0
        for shard, size in zip(shards, draws.sizes[0], strict=True):
            members = draws.members[begin : begin + max(0, size)]
            for first in (begin + np.unique(members, return_index=True)[1]).tolist():
                member, number = self._dataset.members[draws.members[first]], int(draws.ids[first])
                file, sample = member.index.place_of(number)
                places.append(
                    Place(
                        dataset=member.name,
                        shard=shard,
                        epoch=int(draws.epochs[first]),
                        file=file,
                        sample=sample,
                        id=number,
                    )
                )
            begin += abs(size)
        return places

    def close(self) -> None:
        """Fetch nothing more. It may still be asked for a step."""
        self._forget()
        self._chunks.close()

    # --- the steps to come -------------------------------------------------------------------------------------

    def _go_to(self, step: int, shards: tuple[tuple[int, ...], int]) -> _Planned:
        coming = self._coming
        if len(coming) > 1 and coming[1].step == step:
            self._expire(coming.popleft().step)
        if not coming or coming[0].step != step or shards != self._shards:
            self._seek(step, shards)
        return coming[0]

    def _seek(self, step: int, shards: tuple[tuple[int, ...], int]) -> None:
        """Go on elsewhere, or with other shards, and keep the chunks that are needed there too."""
        before = self._forget()
        self._shards, self._planned = shards, self._plans(step, *shards)
        self._take_on(next(self._planned))
        self._chunks.release(key for key in before if key not in self._needed_until)

    def _forget(self) -> list[int]:
        held = list(self._needed_until)
        self._coming.clear()
        self._needed_until.clear()
        self._expiring.clear()
        return held

    def _read_ahead(self) -> None:
        coming = self._coming
        ahead_bytes = sum(one.new_bytes for one in coming) - coming[0].new_bytes
        while len(coming) < 2 or (len(coming) <= AHEAD_STEPS and ahead_bytes < AHEAD_BYTES):
            if self.end_step is not None and coming[-1].step + self._stride >= self.end_step:
                return
            ahead_bytes += self._take_on(next(self._planned)).new_bytes

    def _take_on(self, planned: _Planned) -> _Planned:
        """Hold the chunks of a step."""
        new = []
        for key, last in zip(planned.keys, planned.needed_until, strict=True):
            known = self._needed_until.get(key)
            if known is None:
                new.append(key)
            if known is None or known < last:
                self._needed_until[key] = last
                self._expiring[last].append(key)
        if new:
            planned.new_bytes = self._chunks.stored_bytes(new)
            self._chunks.hold(new)
        self._coming.append(planned)
        return planned

    def _expire(self, done: int) -> None:
        """Let go of the chunks that no step after ``done`` needs."""
        for step in range(done, done + self._stride):
            over = [key for key in self._expiring.pop(step, ()) if self._needed_until[key] == step]
            for key in over:
                del self._needed_until[key]
            self._chunks.release(over)

    def _plans(self, step: int, shards: Sequence[int], count: int) -> Iterator[_Planned]:
        own = self._schedule.batch_size * len(shards) // count
        most, steps = max(1, min(PLANNED_STEPS, PLANNED_SAMPLES // max(1, own))), 1
        while True:
            block = range(step, step + steps * self._stride, self._stride)
            yield from self._plan(block, shards, count)
            step, steps = block.stop, most

    def _plan(self, steps: range, shards: Sequence[int], count: int) -> Iterator[_Planned]:
        draws = self._order.draws(steps, shards, count)
        ids = self._dataset.first_ids[draws.members] + draws.ids
        keys, rows = self._chunks.find(ids)
        end = 0
        for step, sizes in zip(steps, draws.sizes, strict=True):
            own = slice(end, end := end + sum(map(abs, sizes)))
            distinct, slots = np.unique(keys[own], return_inverse=True)
            reach = np.zeros_like(distinct)
            np.maximum.at(reach, slots, draws.reach_steps[own])
            yield _Planned(
                step=step,
                sizes=sizes,
                ids=ids[own],
                epochs=draws.epochs[own].tolist(),
                rows=rows[own].tolist(),
                slots=slots.tolist(),
                keys=distinct.tolist(),
                needed_until=(step + reach).tolist(),
            )
