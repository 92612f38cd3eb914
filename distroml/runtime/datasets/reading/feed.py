"""Reads each step's samples for a set of logical shards, using the known order to prefetch chunks."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from operator import getitem
from typing import Any, NamedTuple, Protocol

import numpy as np
from msgspec import Struct

from distroml.runtime.datasets.formats.by_column import columns_of
from distroml.runtime.datasets.formats.interface import Rows
from distroml.runtime.datasets.order.keyed import Numbers
from distroml.runtime.datasets.order.mixing import MixedOrder
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.reading.decoded import DecodedChunks
from distroml.runtime.datasets.reading.member import Member
from distroml.runtime.datasets.reading.transforms import Transforms
from distroml.runtime.datasets.reading.typed_collate import TypedCollate
from distroml.runtime.datasets.reading.waits import Check

AHEAD_STEPS = 32
AHEAD_BYTES = 256 * 1024**2
"""The read-ahead limits, in steps and stored bytes. The next step is prefetched regardless of its size."""
PLANNED_STEPS, PLANNED_SAMPLES, PLANNED_POSITIONS = 64, 16_384, 2**17
"""Limits on how much is planned at once: steps, this reader's samples, and the positions of all ranks.

Steps are planned in bulk because numpy's call overhead dominates for few samples.
"""


class SampleSource(Protocol):
    """The parts of a ``Dataset`` that a feed needs to locate and transform samples."""

    @property
    def members(self) -> Sequence[Member]:
        """The opened datasets; a mix has several."""

    @property
    def first_ids(self) -> Numbers:
        """The id of each member's first sample, followed by the end of the last member's ids."""

    @property
    def transforms(self) -> Transforms:
        """The functions to apply to each decoded sample."""


class ShardBatch(NamedTuple):
    """One logical shard's portion of a batch."""

    samples: list[Any]
    ids: Numbers
    is_stand_in: bool
    """Whether the shard is empty in this batch, so that the samples are borrowed placeholders and must not count."""


class SampleLocation(Struct, frozen=True, gc=False, kw_only=True):
    """The location of the next sample that a logical shard reads from a dataset."""

    dataset: str
    shard: int
    epoch: int
    file: str
    sample: int
    """The sample's 0-based position in the file."""
    id: int


@dataclass(slots=True)
class _PlannedStep:
    """The samples and chunks that this reader's shards need in one step."""

    step: int
    sizes: list[int]
    ids: Numbers
    epochs: Numbers
    rows: list[int]
    """The number of each sample in its chunk."""
    keys: list[int]
    """The key of each sample's chunk."""
    needed_until: list[tuple[int, int]]
    """Pairs of chunk key and the last step that may need it, except those listed by an earlier step of the plan."""
    new_bytes: int = 0
    """The stored size of the chunks that no earlier step holds."""


class Feed:
    """Reads the samples of any step, and prefetches chunks for the following steps. Not thread-safe.

    Args:
        end_step: the first step that is not prefetched, or None for no limit.
        stride: the distance between consecutive steps, if several processes take turns.
    """

    def __init__(
        self,
        dataset: SampleSource,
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
        self._prefetched: deque[_PlannedStep] = deque()
        """The current step and the later steps whose chunks are held."""
        self._prefetched_bytes = 0
        self._planned: Iterator[_PlannedStep] = iter(())
        self._needed_until: dict[int, int] = {}
        self._expiring: defaultdict[int, list[int]] = defaultdict(list)

    def take(
        self, step: int, shards: Sequence[int], count: int, check: Check | None = None
    ) -> list[ShardBatch]:
        """Return the transformed samples of ``step`` for each of ``shards``, out of ``count`` logical shards.

        Raises the same errors as ``DecodedChunks.get``.
        """
        current, chunks = self._chunks_of(step, shards, count, check)
        samples, ids = list(map(getitem, chunks, current.rows)), current.ids
        if (transforms := self._dataset.transforms).functions:
            samples = transforms.apply(samples, self._seed, current.epochs.tolist(), ids.tolist())
        cuts = accumulate(map(abs, current.sizes), initial=0)
        return [
            ShardBatch(samples[begin:end], ids[begin:end], size < 0)
            for (begin, end), size in zip(pairwise(cuts), current.sizes, strict=True)
        ]

    def batch(self, step: int, shard: int, count: int, collate: Callable[[list[Any]], Any]) -> Any:
        """Return one shard's collated batch for ``step``. With ``TypedCollate``, tables take a faster columnar path."""
        if self._dataset.transforms.functions or not isinstance(collate, TypedCollate):
            return collate(self.take(step, [shard], count)[0].samples)
        current, chunks = self._chunks_of(step, [shard], count, None)
        if (columns := columns_of(chunks, current.rows)) is None:
            return collate(list(map(getitem, chunks, current.rows)))
        return collate.columns(columns)

    def drawn(self, step: int) -> list[int]:
        """Return the number of samples consumed from each dataset of the mix before ``step``, across all epochs."""
        return self._order.drawn(step)

    def places(
        self, step: int, count: int, shards: Sequence[int] | None = None
    ) -> list[SampleLocation]:
        """Locate the first sample that each logical shard reads from each dataset in ``step``, without fetching data.

        ``count`` is the total number of logical shards, and ``shards`` optionally selects some of them.
        """
        shards = range(count) if shards is None else shards
        draws = self._order.draws(range(step, step + 1), shards, count)
        places, begin = [], 0
        for shard, size in zip(shards, draws.sizes[0], strict=True):
            members = draws.members[begin : begin + max(0, size)]
            for first in (begin + np.unique(members, return_index=True)[1]).tolist():
                member, number = self._dataset.members[draws.members[first]], int(draws.ids[first])
                file, sample = member.index.place_of(number)
                places.append(
                    SampleLocation(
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
        """Stop prefetching and release all chunks. The feed can still be used afterwards."""
        self._clear()
        self._chunks.close()

    # --- the steps to come -------------------------------------------------------------------------------------

    def _chunks_of(
        self, step: int, shards: Sequence[int], count: int, check: Check | None
    ) -> tuple[_PlannedStep, list[Rows]]:
        current = self._go_to(step, (tuple(shards), count))
        chunks = self._chunks.get(current.keys, check)
        self._read_ahead()  # only now, so that the first batch has the store to itself
        return current, chunks

    def _go_to(self, step: int, shards: tuple[tuple[int, ...], int]) -> _PlannedStep:
        coming = self._prefetched
        if len(coming) > 1 and coming[1].step == step:
            self._prefetched_bytes -= coming[0].new_bytes
            self._expire(coming.popleft().step)
        if not coming or coming[0].step != step or shards != self._shards:
            self._seek(step, shards)
        return coming[0]

    def _seek(self, step: int, shards: tuple[tuple[int, ...], int]) -> None:
        """Jump to another step or set of shards, retaining the chunks that are still needed."""
        before = self._clear()
        self._shards, self._planned = shards, self._plans(step, *shards)
        self._hold_step(next(self._planned))
        self._chunks.release(key for key in before if key not in self._needed_until)

    def _clear(self) -> list[int]:
        held = list(self._needed_until)
        self._prefetched.clear()
        self._prefetched_bytes = 0
        self._needed_until.clear()
        self._expiring.clear()
        return held

    def _read_ahead(self) -> None:
        coming = self._prefetched
        ahead_bytes = self._prefetched_bytes - coming[0].new_bytes
        while len(coming) < 2 or (len(coming) <= AHEAD_STEPS and ahead_bytes < AHEAD_BYTES):
            if self.end_step is not None and coming[-1].step + self._stride >= self.end_step:
                return
            ahead_bytes += self._hold_step(next(self._planned)).new_bytes

    def _hold_step(self, planned: _PlannedStep) -> _PlannedStep:
        """Pin a planned step's chunks, start fetching them, and queue the step."""
        new = []
        for key, last in planned.needed_until:
            known = self._needed_until.get(key)
            if known is None:
                new.append(key)
            if known is None or known < last:
                self._needed_until[key] = last
                self._expiring[last].append(key)
        if new:
            planned.new_bytes = self._chunks.stored_bytes(new)
            self._prefetched_bytes += planned.new_bytes
            self._chunks.hold(new)
        self._prefetched.append(planned)
        return planned

    def _expire(self, done: int) -> None:
        """Release the chunks that no step after ``done`` needs."""
        for step in range(done, done + self._stride):
            expired = [
                key for key in self._expiring.pop(step, ()) if self._needed_until[key] == step
            ]
            for key in expired:
                del self._needed_until[key]
            self._chunks.release(expired)

    def _plans(self, step: int, shards: Sequence[int], count: int) -> Iterator[_PlannedStep]:
        size = self._schedule.batch_size
        local_samples = max(1, size * len(shards) // count)
        max_steps = max(
            1, min(PLANNED_STEPS, PLANNED_SAMPLES // local_samples, PLANNED_POSITIONS // size)
        )
        steps = 1
        while True:
            block = range(step, step + steps * self._stride, self._stride)
            yield from self._plan(block, shards, count)
            step, steps = block.stop, max_steps

    def _plan(self, steps: range, shards: Sequence[int], count: int) -> Iterator[_PlannedStep]:
        draws = self._order.draws(steps, shards, count)
        ids = self._dataset.first_ids[draws.members] + draws.ids
        keys, rows = self._chunks.find(ids)
        counts = [sum(map(abs, sizes)) for sizes in draws.sizes]
        step_of = np.repeat(steps, counts)
        lasts = step_of + draws.reach_steps
        first_uses = _first_pairs(keys, lasts)
        first_uses = first_uses[np.lexsort((keys[first_uses], step_of[first_uses]))]
        needed = list(zip(keys[first_uses].tolist(), lasts[first_uses].tolist(), strict=True))
        new_ranges = pairwise(
            [*np.searchsorted(step_of[first_uses], steps).tolist(), len(first_uses)]
        )
        spans = pairwise(accumulate(counts, initial=0))
        for step, sizes, (begin, end), (first, last) in zip(
            steps, draws.sizes, spans, new_ranges, strict=True
        ):
            yield _PlannedStep(
                step=step,
                sizes=sizes,
                ids=ids[begin:end],
                epochs=draws.epochs[begin:end],
                rows=rows[begin:end].tolist(),
                keys=keys[begin:end].tolist(),
                needed_until=needed[first:last],
            )


def _first_pairs(left: Numbers, right: Numbers) -> Numbers:
    """Return the index of the first occurrence of each distinct pair ``(left[i], right[i])``."""
    order = np.lexsort((right, left))
    is_new = (np.diff(left[order], prepend=-1) != 0) | (np.diff(right[order], prepend=-1) != 0)
    firsts: Numbers = order[is_new]
    return firsts
