"""A bounded record of the use of memory over one start of a script."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from distroml.model.jobs.evidence.ends import MemorySample

MAX_EARLY, MAX_RECENT = 24, 8
"""The numbers of samples that cover the whole start, and its last seconds."""
MIB: Final = 2**20


class Sample(NamedTuple):
    """The fields of ``MemorySample``, with a monotonic time and sizes in bytes."""

    at_s: float
    step: int
    rank_bytes: int
    total_bytes: int


class Curve:
    """Evenly spaced samples, whose distance doubles whenever there are too many, and the last few."""

    def __init__(self) -> None:
        self._early: list[Sample] = []
        self._recent: deque[Sample] = deque(maxlen=MAX_RECENT)
        self._count, self._stride = 0, 1

    def add(self, sample: Sample) -> None:
        if self._count % self._stride == 0:
            self._early.append(sample)
        if len(self._early) > MAX_EARLY:
            self._early, self._stride = self._early[::2], 2 * self._stride
        self._recent.append(sample)
        self._count += 1

    def until(self, end_s: float) -> tuple[MemorySample, ...]:
        """Return the samples up to the monotonic time ``end_s``, oldest first."""
        samples = sorted(kept for kept in {*self._early, *self._recent} if kept.at_s <= end_s)
        return tuple(
            MemorySample(round(end_s - at_s), step, rank_bytes // MIB, total_bytes // MIB)
            for at_s, step, rank_bytes, total_bytes in samples
        )
