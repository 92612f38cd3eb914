"""Records each rank's results for a logical shard that pipeline stages and tensor slices compute together.

A wrong number spreads to everything computed from it. So each rank records fingerprints of the tensors that it passes
on. The faulty rank is the first, in data-flow order, whose fingerprint differs between two passes.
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
from distroml.runtime.training.state.values.seeding import draws_checksum

PRIME: Final = 2**61 - 1
"""The modulus that shortens a fingerprint, such that any flipped bit still changes it."""


class StageResult(Struct, frozen=True, array_like=True):
    """The fingerprints and compute time of one tensor slice of one stage, for one logical shard."""

    stage: int
    tensor_slice: int
    rank: int
    forward: tuple[int, ...]
    """Fingerprints of the tensors passed to other slices and stages in order, and of the last stage's loss.

    The lowest bit is set if the tensor was not finite.
    """
    backward: tuple[int, ...]
    """The corresponding fingerprints of the backward passes, including the weight gradients."""
    norm: float
    """The norm of the weight gradients that are attributed to this slice."""
    seconds: float
    """The compute time, excluding waits."""
    is_exact: bool = True
    """Whether the fingerprints and ``norm`` are real values. If not, they only show what was finite."""
    draws: int = 0
    """The checksum of the random generators after the forward passes."""


class Staged(NamedTuple):
    """All results of a logical shard, in the order of stages and slices."""

    place: int
    """The shard whose ranks computed this one."""
    stages: tuple[StageResult, ...]


def first_to_differ(first: Sequence[StageResult], other: Sequence[StageResult]) -> int | None:
    """Return the index of the first result, in data-flow order, that differs between two passes, or None."""
    stages = [list(ats) for _, ats in groupby(range(len(first)), lambda at: first[at].stage)]
    flow = [("forward", ats) for ats in stages] + [("backward", ats) for ats in reversed(stages)]
    mask = -1 if all(result.is_exact for result in (*first, *other)) else 1
    for direction, ats in flow:
        differences = [
            (turn, at)
            for at in ats
            for turn, (here, there) in enumerate(
                zip_longest(
                    getattr(first[at], direction), getattr(other[at], direction), fillvalue=0
                )
            )
            if (here ^ there) & mask
        ]
        if differences:
            return min(differences)[1]
    return None


class _Note(NamedTuple):
    """A summary of some computed tensors, still on their device."""

    total: Tensor
    """A number that is finite if the tensors are."""
    fingerprint: Tensor | None


@dataclass
class _Trace:
    """A ``StageResult`` while its numbers are on the device."""

    forward: list[_Note] = field(default_factory=list)
    backward: list[_Note] = field(default_factory=list)
    norms: list[Tensor] = field(default_factory=list)
    spans: list[tuple[Mark, Mark]] = field(default_factory=list)
    share: float = 1.0
    """This slice's share of the measured time, if a rank computes several slices together."""
    draws: int = 0


class StageRecorder:
    """Records the results of a mesh's forward and backward passes, with no device wait before ``gather``.

    Args:
        stopwatch: times the passes. If None, only finiteness is recorded, which is cheap enough for every step.
    """

    def __init__(self, stopwatch: Stopwatch | None = None) -> None:
        self._stopwatch, self.is_exact = stopwatch, stopwatch is not None
        self._traces: dict[tuple[int, int, int], _Trace] = defaultdict(_Trace)
        """The traces by logical shard, stage and slice."""
        self._places: dict[int, int] = {}
        self._present: dict[int, _Trace] = {}
        self._is_forward = True

    def begin(self) -> None:
        """Discard earlier records before the passes start or are repeated."""
        self._traces.clear()

    @contextmanager
    def computing(
        self, shard: int, place: int, stage: int, slices: Sequence[int], *, is_forward: bool
    ) -> Iterator[None]:
        """Record and time the enclosed pass of a micro-batch through this rank's slices of a stage."""
        self._places[shard], self._is_forward = place, is_forward
        self._present = {
            tensor_slice: self._traces[shard, stage, tensor_slice] for tensor_slice in slices
        }
        if self._stopwatch is None:
            yield
            return
        began = self._stopwatch.mark()
        yield
        span = began, self._stopwatch.mark()
        for trace in self._present.values():
            trace.spans.append(span)
            trace.share = 1 / len(slices)
            trace.draws = draws_checksum(trace.draws) if is_forward else trace.draws

    def note_slices(self, parts: Mapping[int, Tensor]) -> None:
        """Record the tensor that each slice contributes to an exchange with the others."""
        for tensor_slice, part in parts.items():
            self._noted(self._present[tensor_slice]).append(self._note_of([part]))

    def note(self, tensors: Iterable[Tensor | None]) -> None:
        """Record the outputs of the current pass."""
        notes = [self._note_of([tensor]) for tensor in tensors if _has_values(tensor)]
        for trace in self._present.values():
            self._noted(trace).extend(notes)

    def note_gradients(self, gradients: Iterable[tuple[int | None, Tensor | None]]) -> None:
        """Record weight gradients, each paired with its slice.

        A slice of None marks a weight that all slices hold. Its gradient is attributed to the first slice.
        """
        dense = [(at, gradient) for at, gradient in gradients if _has_values(gradient)]
        for tensor_slice, trace in self._present.items():
            if counting := [gradient for at, gradient in dense if (at or 0) == tensor_slice]:
                trace.backward.append(note := self._note_of(counting))
                trace.norms += map(norm_of, counting) if self.is_exact else [note.total]

    def norms(self) -> Iterator[Tensor]:
        """Yield a tensor that is finite if this rank's gradients are."""
        if norms := [norm for trace in self._traces.values() for norm in trace.norms]:
            yield torch.stack(norms)

    def gather(self, group: RankGroup) -> dict[int, Staged]:
        """Gather the results of all ranks by logical shard. All ranks must call this together."""
        local_results = [
            (shard, self._places[shard], self._result(trace, stage, tensor_slice, group.rank))
            for (shard, stage, tensor_slice), trace in self._traces.items()
        ]
        by_shard: dict[tuple[int, int], list[StageResult]] = defaultdict(list)
        for of_rank in gather_values(group, local_results, list[tuple[int, int, StageResult]]):
            for shard, place, result in of_rank:
                by_shard[shard, place].append(result)
        return {
            shard: Staged(
                place,
                tuple(sorted(results, key=lambda result: (result.stage, result.tensor_slice))),
            )
            for (shard, place), results in by_shard.items()
        }

    def _result(self, trace: _Trace, stage: int, tensor_slice: int, rank: int) -> StageResult:
        notes = [*trace.forward, *trace.backward]
        numbers = [number for note in notes for number in note if number is not None]
        values = (number.item() for number in on_host([*numbers, *trace.norms]))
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
            trace.draws,
        )

    def _noted(self, trace: _Trace) -> list[_Note]:
        return trace.forward if self._is_forward else trace.backward

    def _note_of(self, tensors: Sequence[Tensor]) -> _Note:
        bits = torch.stack(list(map(fingerprint, tensors))).sum() if self.is_exact else None
        return _Note(_total(tensors), bits)


def _has_values(tensor: Tensor | None) -> TypeGuard[Tensor]:
    return tensor is not None and tensor.layout == torch.strided and tensor.numel() > 0


def total_of(gradient: Tensor | None) -> Tensor | None:
    """Reduce a gradient to a scalar that shows whether it is finite, or return None if it has no dense values."""
    return _total([gradient]) if _has_values(gradient) else None


def _total(tensors: Sequence[Tensor]) -> Tensor:
    """Reduce ``tensors`` to one number that shows whether they are finite, in a single pass.

    The host uses sums. An accelerator uses a norm, which needs fewer kernels.
    """
    reals = [
        torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
        for tensor in tensors
    ]
    with torch.no_grad():
        if len(reals) > 1 and not reals[0].is_cpu:
            return nn.utils.get_total_norm(reals, math.inf).float()
        sums = [
            tensor.sum(dtype=None if tensor.dtype == torch.float64 else torch.float32)
            for tensor in reals
        ]
        return torch.stack(sums).sum() if len(sums) > 1 else sums[0]


def norm_of(gradient: Tensor) -> Tensor:
    """Return the L2 norm of ``gradient`` in single precision, because half precision would overflow."""
    return torch.linalg.vector_norm(gradient if gradient.is_complex() else gradient.float())
