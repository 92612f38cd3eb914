"""Step notes: the loss, counts and flags that ranks exchange for each logical shard in every step.

A note is packed as float64. The running statistics follow it in the same row of bytes, so one exchange carries both.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.batches.ledger import NO_IDS
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.weighting.evidence import Evidence, combined
from distroml.runtime.training.step.weighting.shares import DIVISORS, FROM_KEYWORD, Share

BUSY = 8
"""Flag that this rank is still writing its previous checkpoint shard."""
CALLED, SKIPPED = 32, 64
"""Flags that ``train_step`` called ``dist.backward`` for a part of the batch, and that it returned without doing so."""
ANY_REQUEST = 2**53
"""The placeholder save request of all but a rank's last shard, which carries the real one."""


class Pace(NamedTuple):
    """A breakdown of one rank's time in its last complete step."""

    waited_s: float = 0.0
    read_s: float = 0.0
    compute_s: float = 0.0
    """The time until the rank had computed its gradients."""
    update_s: float = 0.0
    queued_s: float = 0.0
    """The part of the step that the rank spent waiting for a CPU."""
    processors: float = 0.0
    """An identifier that is equal for ranks that run on the same CPUs."""

    @property
    def own_s(self) -> float:
        """The rank's step time, excluding waits for other ranks."""
        return self.read_s + self.compute_s + self.update_s


class NoteHeader(NamedTuple):
    """The fixed fields of a packed ``ShardNote``: the loss, counts and flags sent for one logical shard.

    They are followed by the divisors of a representative micro-batch, the rank's ``Pace``, ``_more_evidence``, and the
    metric sums.
    """

    step: float
    """The step that the note belongs to, which reveals a rank that is in a different exchange."""
    loss_sum: float
    samples: float
    flags: float
    waited_s: float
    ids_high: float
    ids_low: float
    save_request: float
    parameters: float
    options: float
    """A hash of the optimizers' options when the step began."""
    balance: float
    data_wait_s: float
    counted: float
    adds_up: float
    """Whether the shard's parts can be weighted by what they counted."""
    part_samples: float
    part_counted: float
    part_factor: float
    """The loss factor of the representative part, which the other ``part_`` fields describe too."""


_DIVISORS_AT = len(NoteHeader._fields)
_PACE_AT = _DIVISORS_AT + DIVISORS
_MORE_AT = _PACE_AT + len(Pace._fields)
_FIXED_EVIDENCE = Evidence._fields.index("empty_samples")
"""The fields of ``Evidence`` before this one are in ``NoteHeader``."""


@dataclass(frozen=True)
class StepTotals:
    """A completed step's totals over all logical shards; equal on all ranks."""

    loss: float
    metrics: dict[str, float]
    flags: int
    ids: tuple[tuple[float, float], ...]
    """Digests of the sample ids, by shard."""
    least_waited_s: float
    """The shortest time that any rank waited for others in the previous step."""
    save_request: int = 0
    """The newest request for a checkpoint that each rank is ready to handle after this step."""
    any_busy: bool = False
    """Whether any rank was still writing an earlier checkpoint."""
    agree: bool = True
    """Whether all ranks sent the same parameter fingerprint, or none was needed."""
    data_wait_s: float = 0.0
    """The longest that a rank waited for a registered dataset."""
    samples: float = 0.0
    counted: float = 0.0
    """The number of samples or targets over which ``loss`` is averaged."""
    evidence: Evidence = Evidence()
    """A summary of how the losses of the batch's parts were averaged and weighted."""
    part: Share = Share(0, 0.0)
    """The loss description of a representative micro-batch, for comparing workers that step independently."""
    losses: tuple[float, ...] = ()
    """Each shard's loss, multiplied by its count."""
    balance: int = 0
    """The sum of all ranks' ``ShardNote.balance``."""
    paces: tuple[Pace, ...] = ()
    """The timings of the previous step on each shard's rank."""
    has_finite_gradients: bool = True
    """False if a ``GradientProbe`` found NaN or infinity in any shard's latest backward pass."""

    @property
    def is_finite(self) -> bool:
        return self.has_finite_gradients and math.isfinite(self.loss)

    def after(self, earlier: StepTotals | None) -> StepTotals:
        """Combine these totals, of a step's latest backward pass, with those of its earlier
        passes."""
        if earlier is None:
            return self
        return replace(
            self, loss=earlier.loss + self.loss, metrics={**earlier.metrics, **self.metrics}
        )


@dataclass
class ShardNote:
    """The loss and metrics of one logical shard, accumulated while its parts are computed."""

    ids: tuple[float, float] = NO_IDS
    data_wait_s: float = 0.0
    loss_sum: float = 0.0
    parts: list[Evidence] = field(default_factory=list)
    sums: dict[str, float] = field(default_factory=dict)
    """Each metric's sum over the samples."""
    pace: Pace = Pace()
    balance: int = 0
    """A checksum of this rank's weights that cancels out among holders that agree; see ``Holders.balance``."""
    parameters: int = 0
    """A fingerprint of the parameters, where they changed before this exchange."""

    def add(self, loss: float, metrics: dict[str, float], part: Evidence) -> None:
        """Add a part's loss, weighted by its count, and its metrics, weighted by its samples."""
        if self.sums and set(self.sums) != set(metrics):
            raise DistroMLError(
                f"dist.backward was given different metrics for the parts of a batch: {sorted(metrics)}, "
                f"{sorted(self.sums)}"
            )
        samples = part.samples
        self.parts.append(part)
        self.loss_sum += loss * part.counted if part.counted else 0.0
        for name, mean in metrics.items():
            self.sums[name] = self.sums.get(name, 0.0) + (mean * samples if samples else 0.0)


@dataclass
class RankFacts:
    """The rank-wide values that are sent with the ``ShardNote`` of each of the rank's shards."""

    step: int
    flags: int
    options: int
    """A hash of the optimizers' options when the step began."""
    waited_s: float = 0.0
    save_request: int = ANY_REQUEST


def write(note: ShardNote, facts: RankFacts, row: Tensor) -> None:
    """Pack ``note`` into the bytes of ``row``."""
    shard = combined(note.parts, is_first_step=facts.step == 0)
    part = shard.part
    fixed = NoteHeader(
        facts.step, note.loss_sum, shard.samples, facts.flags, facts.waited_s, *note.ids, facts.save_request,
        note.parameters, facts.options, note.balance, note.data_wait_s, shard.counted,
        shard.adds_up, part.samples, part.counted, part.factor,
    )  # fmt: skip
    sums = (note.sums[name] for name in sorted(note.sums))
    values = [*fixed, *part.divisors, *note.pace, *_more_evidence(shard), *sums]
    row.copy_(torch.tensor(values, dtype=torch.float64).view(torch.uint8))


def size_of(note: ShardNote) -> int:
    """Return the packed size of ``note`` in bytes."""
    return 8 * (_MORE_AT + len(_more_evidence(Evidence())) + len(note.sums))


def _more_evidence(shard: Evidence) -> tuple[Any, ...]:
    """Return the ``Evidence`` fields that ``NoteHeader`` omits.

    Jobs that do not compare losses send none.
    """
    if not arithmetic_flags.compares_losses():
        return ()
    return shard.part.is_keyword, *shard[_FIXED_EVIDENCE:]


def _evidence_in(note: NoteHeader, row: Sequence[Any]) -> Evidence:
    """Unpack a shard's evidence from its row without the metrics."""
    is_keyword, *more = row[_MORE_AT:] or [False]
    divisors, remark = tuple(row[_DIVISORS_AT:_PACE_AT]), FROM_KEYWORD if is_keyword else ""
    part = Share(
        int(note.part_samples), note.part_counted, divisors, note.part_factor, remark=remark
    )
    return Evidence(part, note.samples, note.counted, bool(note.adds_up), *more)


def read(rows: Tensor, names: Sequence[str], step: int) -> tuple[StepTotals, list[float]]:
    """Unpack the notes of all shards, and return their totals and each shard's sample count.

    Args:
        rows: the packed notes, as uint8 of shape [shards, size].
        names: the sorted names of the metrics.

    Raises:
        DistroMLError: a rank was in a different exchange, or the optimizers' options differ between ranks.
    """
    packed = rows.contiguous().view(torch.float64).view(len(rows), -1).tolist()
    width = len(packed[0]) - len(names)
    notes = [NoteHeader(*row[:_DIVISORS_AT]) for row in packed]
    if any(note.step != step for note in notes):
        raise DistroMLError(
            "The workers exchanged different things at the same time. train_step must return the same metrics on all of them in the "
            "same steps, and call dist.backward, dist.all_gather and the like equally often."
        )
    if len({note.options for note in notes}) > 1:
        raise DistroMLError(
            "The optimizers' options (learning rate and the like) are not the same on all workers any more. Set them from values that all "
            "workers share, such as dist.step or a metric of evaluate, not from a worker's own loss."
        )
    shards = [_evidence_in(note, row[:width]) for note, row in zip(notes, packed, strict=True)]
    batch = combined(shards, is_first_step=step == 0)
    samples, counted = batch.samples, batch.counted
    total = max(samples, 1.0)
    metrics = {
        name: sum(row[width + at] for row in packed) / total for at, name in enumerate(names)
    }
    if batch.part.is_keyword:
        metrics["count"] = batch.keyword_sum / total
    flags = 0
    for note in notes:
        flags |= int(note.flags)
    totals = StepTotals(
        loss=sum(note.loss_sum for note in notes) / (counted or 1.0),
        metrics=metrics,
        flags=flags & ~BUSY,
        any_busy=bool(flags & BUSY),
        ids=tuple((note.ids_high, note.ids_low) for note in notes),
        least_waited_s=min(note.waited_s for note in notes),
        save_request=int(min(note.save_request for note in notes)),
        agree=len({note.parameters for note in notes}) == 1,
        data_wait_s=max(note.data_wait_s for note in notes),
        samples=samples,
        counted=counted,
        evidence=batch,
        part=batch.part,
        balance=int(sum(note.balance for note in notes)),
        losses=tuple(note.loss_sum for note in notes),
        paces=tuple(Pace(*row[_PACE_AT:_MORE_AT]) for row in packed),
    )
    return totals, [note.samples for note in notes]
