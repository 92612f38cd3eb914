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
from typing import Final, NamedTuple, TypeGuard

import torch
from msgspec import Struct
from torch import Tensor, nn

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.staging import on_host
from distroml.runtime.training.communication.stopwatch import Mark, Stopwatch
from distroml.runtime.training.health.fingerprint import fingerprint
from distroml.runtime.training.recovery.transfer import gather_values

PRIME: Final = 2**61 - 1
"""Shortens a fingerprint so that any flipped bit still changes it."""


class StageResult(Struct, frozen=True, array_like=True):
    """One tensor slice of one stage, for one logical shard."""

    stage: int
    tensor_slice: int
    rank: int
    forward: tuple[int, ...]
    """Fingerprints of what it handed to other slices and stages, in order; on the last stage of the loss too.

    The lowest bit is set if that was not finite.
    """
    backward: tuple[int, ...]
    """The same for its backward passes, with the gradients of its weights."""
    norm: float
    """Of the gradients of its weights that count."""
    seconds: float
    """That it computed, without waits."""
    is_exact: bool = True
    """False: fingerprints have only their lowest bit, and ``norm`` only says whether it is finite."""


class Staged(NamedTuple):
    """All results of a logical shard, in the order of stages and slices."""

    place: int
    """The shard in whose place it was computed."""
    stages: tuple[StageResult, ...]


def first_to_differ(one: Sequence[StageResult], other: Sequence[StageResult]) -> int | None:
    """The index of the result in which two passes over a shard part; None: they are alike."""
    stages = [list(ats) for _, ats in groupby(range(len(one)), lambda at: one[at].stage)]
    flow = [("forward", ats) for ats in stages] + [("backward", ats) for ats in reversed(stages)]
    mask = -1 if all(result.is_exact for result in (*one, *other)) else 1
    for direction, ats in flow:
        differences = [
            (turn, at)
            for at in ats
            for turn, (here, there) in enumerate(
                zip_longest(getattr(one[at], direction), getattr(other[at], direction), fillvalue=0)
            )
            if (here ^ there) & mask
        ]
        if differences:
            return min(differences)[1]
    return None


class _Note(NamedTuple):
    """Of tensors that a rank has computed, on their device."""

    total: Tensor
    """Finite if they are."""
    fingerprint: Tensor | None


@dataclass
class _Trace:
    """A ``StageResult`` while its numbers are on the device."""

    forward: list[_Note] = field(default_factory=list)
    backward: list[_Note] = field(default_factory=list)
    norms: list[Tensor] = field(default_factory=list)
    spans: list[tuple[Mark, Mark]] = field(default_factory=list)
    share: float = 1.0
    """Of the time, where a rank computes several slices together."""


class StageRecorder:
    """Is told by a mesh's passes what they compute. The host waits for nothing before ``gather``.

    Args:
        stopwatch: None: it only notes what is finite, which is cheap enough for every step.
    """

    def __init__(self, stopwatch: Stopwatch | None = None) -> None:
        self._stopwatch, self.is_exact = stopwatch, stopwatch is not None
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
        self._places[shard], self._is_forward = place, is_forward
        self._present = {one: self._traces[shard, stage, one] for one in slices}
        if self._stopwatch is None:
            yield
            return
        began = self._stopwatch.mark()
        yield
        span = began, self._stopwatch.mark()
        for trace in self._present.values():
            trace.spans.append(span)
            trace.share = 1 / len(slices)

    def note_slices(self, parts: Mapping[int, Tensor]) -> None:
        """Each slice hands its part to the others."""
        for tensor_slice, part in parts.items():
            self._noted(self._present[tensor_slice]).append(self._note_of([part]))

    def note(self, tensors: Iterable[Tensor | None]) -> None:
        """The present pass has given these."""
        notes = [self._note_of([one]) for one in tensors if _has_values(one)]
        for trace in self._present.values():
            self._noted(trace).extend(notes)

    def note_gradients(self, gradients: Iterable[tuple[int | None, Tensor | None]]) -> None:
        """Those of the weights, each with its slice; None: all slices have it, and that of the first one counts."""
        dense = [(at, one) for at, one in gradients if _has_values(one)]
        for tensor_slice, trace in self._present.items():
            if counting := [one for at, one in dense if (at or 0) == tensor_slice]:
                trace.backward.append(note := self._note_of(counting))
                trace.norms += map(norm_of, counting) if self.is_exact else [note.total]

    def norms(self) -> Iterator[Tensor]:
        """Finite if this rank's gradients are."""
        if norms := [one for trace in self._traces.values() for one in trace.norms]:
            yield torch.stack(norms)

    def gather(self, group: RankGroup) -> dict[int, Staged]:
        """The results of all ranks by logical shard. All ranks call it."""
        mine = [
            (shard, self._places[shard], self._result(trace, stage, tensor_slice, group.rank))
            for (shard, stage, tensor_slice), trace in self._traces.items()
        ]
        by_shard: dict[tuple[int, int], list[StageResult]] = defaultdict(list)
        for of_rank in gather_values(group, mine, list[tuple[int, int, StageResult]]):
            for shard, place, result in of_rank:
                by_shard[shard, place].append(result)
        return {
            shard: Staged(place, tuple(sorted(some, key=lambda one: (one.stage, one.tensor_slice))))
            for (shard, place), some in by_shard.items()
        }

    def _result(self, trace: _Trace, stage: int, tensor_slice: int, rank: int) -> StageResult:
        notes = [*trace.forward, *trace.backward]
        numbers = [one for note in notes for one in note if one is not None]
        values = (one.item() for one in on_host([*numbers, *trace.norms]))
        marks = [
            (not math.isfinite(next(values)))
            + 2 * (int(next(values)) % PRIME if self.is_exact else 0)
            for _ in notes
        ]
        forward, backward = tuple(marks[: len(trace.forward)]), tuple(marks[len(trace.forward) :])
        watch = self._stopwatch
        seconds = trace.share * sum(watch.seconds(*span) for span in trace.spans) if watch else 0.0
        return StageResult(
            stage,
            tensor_slice,
            rank,
            forward,
            backward,
            math.hypot(*values),
            seconds,
            self.is_exact,
        )

    def _noted(self, trace: _Trace) -> list[_Note]:
        return trace.forward if self._is_forward else trace.backward

    def _note_of(self, tensors: Sequence[Tensor]) -> _Note:
        bits = torch.stack(list(map(fingerprint, tensors))).sum() if self.is_exact else None
        return _Note(_total(tensors), bits)


def _has_values(tensor: Tensor | None) -> TypeGuard[Tensor]:
    return tensor is not None and tensor.layout == torch.strided and tensor.numel() > 0


def total_of(gradient: Tensor | None) -> Tensor | None:
    """Return a number that can take a gradient's place for a recorder that is not exact."""
    return _total([gradient]) if _has_values(gradient) else None


def _total(tensors: Sequence[Tensor]) -> Tensor:
    """Reads them once: by sums on the host, with few kernels on an accelerator."""
    reals = [torch.view_as_real(one.resolve_conj()) if one.is_complex() else one for one in tensors]
    with torch.no_grad():
        if len(reals) > 1 and not reals[0].is_cpu:
            return nn.utils.get_total_norm(reals, math.inf).float()
        sums = [
            one.sum(dtype=None if one.dtype == torch.float64 else torch.float32) for one in reals
        ]
        return torch.stack(sums).sum() if len(sums) > 1 else sums[0]


def norm_of(gradient: Tensor) -> Tensor:
    """In single precision at least, where half precision would overflow."""
    return torch.linalg.vector_norm(gradient if gradient.is_complex() else gradient.float())
