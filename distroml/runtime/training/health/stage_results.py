"""What each rank of a team gave for a logical shard, where stages and tensor slices compute it together.

A wrong number spreads to all that is computed from it. So each rank notes fingerprints of what it hands on, and the one that erred
is the first, in the order in which the numbers flow, whose fingerprint differs from that of another pass.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import groupby, zip_longest
from typing import NamedTuple

import torch
from msgspec import Struct
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.staging import on_host
from distroml.runtime.training.communication.stopwatch import Mark, Stopwatch
from distroml.runtime.training.health.fingerprint import fingerprint
from distroml.runtime.training.recovery.transfer import gather_values


class StageResult(Struct, frozen=True, array_like=True):
    """One tensor slice of one stage, for one logical shard."""

    stage: int
    tensor_slice: int
    rank: int
    forward: tuple[int, ...]
    """Fingerprints of what it handed to other slices and stages, in order; on the last stage of the loss too."""
    backward: tuple[int, ...]
    """The same for its backward passes, with the gradients of its weights."""
    norm: float
    """Of the gradients of its weights that count."""
    seconds: float
    """That it computed, without waits."""


class Staged(NamedTuple):
    """All results of a logical shard, in the order of stages and slices."""

    place: int
    """The shard in whose place it was computed."""
    stages: tuple[StageResult, ...]


def first_to_differ(one: Sequence[StageResult], other: Sequence[StageResult]) -> int | None:
    """The index of the result in which two passes over a shard part; None: they are alike."""
    stages = [list(ats) for _, ats in groupby(range(len(one)), lambda at: one[at].stage)]
    flow = [("forward", ats) for ats in stages] + [("backward", ats) for ats in reversed(stages)]
    for direction, ats in flow:
        differences = [
            (turn, at)
            for at in ats
            for turn, (here, there) in enumerate(
                zip_longest(getattr(one[at], direction), getattr(other[at], direction))
            )
            if here != there
        ]
        if differences:
            return min(differences)[1]
    return None


@dataclass
class _Trace:
    """A ``StageResult`` while its numbers are on the device."""

    forward: list[Tensor] = field(default_factory=list)
    backward: list[Tensor] = field(default_factory=list)
    norms: list[Tensor] = field(default_factory=list)
    spans: list[tuple[Mark, Mark]] = field(default_factory=list)
    share: float = 1.0
    """Of the time, where a rank computes several slices together."""


class StageRecorder:
    """Is told by a mesh's passes what they compute. The host waits for nothing before ``gather``."""

    def __init__(self, stopwatch: Stopwatch) -> None:
        self._stopwatch = stopwatch
        self._traces: dict[tuple[int, int, int], _Trace] = defaultdict(_Trace)
        """By logical shard, stage and slice."""
        self._places: dict[int, int] = {}
        self._present: dict[int, _Trace] = {}
        self._is_forward = True

    def begin(self) -> None:
        """The passes begin, maybe once more."""
        self._traces.clear()

    @contextmanager
    def computing(
        self, shard: int, place: int, stage: int, slices: Sequence[int], *, is_forward: bool
    ) -> Iterator[None]:
        """Wraps a pass of a micro-batch through this rank's slices of a stage."""
        self._places[shard] = place
        self._present = {one: self._traces[shard, stage, one] for one in slices}
        self._is_forward, began = is_forward, self._stopwatch.mark()
        yield
        span = began, self._stopwatch.mark()
        for trace in self._present.values():
            trace.spans.append(span)
            trace.share = 1 / len(slices)

    def note_slices(self, parts: Mapping[int, Tensor]) -> None:
        """Each slice hands its part to the others."""
        for tensor_slice, part in parts.items():
            self._noted(self._present[tensor_slice]).append(fingerprint(part))

    def note(self, tensors: Iterable[Tensor | None]) -> None:
        """The present pass has given these."""
        fingerprints = [fingerprint(one) for one in tensors if one is not None]
        for trace in self._present.values():
            self._noted(trace).extend(fingerprints)

    def note_gradients(self, gradients: Iterable[tuple[int | None, Tensor | None]]) -> None:
        """Those of the weights, each with its slice; None: all slices have it, and that of the first one counts."""
        dense = [(at, one) for at, one in gradients if one is not None and not one.is_sparse]
        for tensor_slice, trace in self._present.items():
            own = [(at, one) for at, one in dense if at in (None, tensor_slice)]
            if own:
                trace.backward.append(torch.stack([fingerprint(one) for _, one in own]).sum())
            trace.norms += [norm_of(one) for at, one in own if (at or 0) == tensor_slice]

    def gather(self, group: RankGroup) -> dict[int, Staged]:
        """The results of all ranks by logical shard. All ranks call it."""
        traces = self._traces.values()
        numbers = [one for t in traces for one in (*t.forward, *t.backward, *t.norms)]
        values = (one.item() for one in on_host(numbers))
        mine = []
        for (shard, stage, tensor_slice), trace in self._traces.items():
            forward, backward = (
                tuple(int(next(values)) for _ in some) for some in (trace.forward, trace.backward)
            )
            norm = math.hypot(*(next(values) for _ in trace.norms))
            seconds = trace.share * sum(self._stopwatch.seconds(*span) for span in trace.spans)
            result = StageResult(stage, tensor_slice, group.rank, forward, backward, norm, seconds)
            mine.append((shard, self._places[shard], result))
        by_shard: dict[tuple[int, int], list[StageResult]] = defaultdict(list)
        for of_rank in gather_values(group, mine, list[tuple[int, int, StageResult]]):
            for shard, place, result in of_rank:
                by_shard[shard, place].append(result)
        return {
            shard: Staged(
                place, tuple(sorted(results, key=lambda one: (one.stage, one.tensor_slice)))
            )
            for (shard, place), results in by_shard.items()
        }

    def _noted(self, trace: _Trace) -> list[Tensor]:
        return trace.forward if self._is_forward else trace.backward


def norm_of(gradient: Tensor) -> Tensor:
    """In single precision at least, where half precision would overflow."""
    return torch.linalg.vector_norm(gradient if gradient.is_complex() else gradient.float())
