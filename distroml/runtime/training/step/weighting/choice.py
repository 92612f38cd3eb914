"""Chooses whether the parts (micro-batches) of a batch are weighted by their counts or by their samples.

A part's *count* is the number of items, such as tokens, that its loss averages over. One autograd graph cannot
distinguish ``0.5 * mean``, which must be weighted by its count, from ``fraction * mean``, which the user has weighted
already. Two parts with different counts can, but a part needs its weight before the others are known. So each part is
compared with a **reference**: a part of the previous step or, in the first step, the first part of the batch. The first
batch with uneven counts settles the choice.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum, IntEnum, auto
from typing import Any, NamedTuple

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.weighting.evidence import Evidence
from distroml.runtime.training.step.weighting.shares import ROUNDING, Keyword, Share, is_count
from distroml.runtime.training.step.weighting.terms import Kind
from distroml.runtime.training.step.weighting.units import Unit

MIN_TELLING_SAMPLES = 4
"""The fewest samples in a part for which a count equal to the sample count is unlikely to be chance."""


class Mode(IntEnum):
    """The state of a run's decision on how to weight its loss. Checkpoints store these numbers."""

    BY_COUNT = 0
    BY_SAMPLES = 1
    COUNT_IS_METRIC = 2
    FIRST_STEP = 3
    """Undecided, with a reference from the present batch."""
    UNDECIDED = 4
    EVEN = 5
    """Undecided, after a batch in which all parts counted the same per sample."""


class Verdict(Enum):
    """The conclusion that one batch allows about how the loss is averaged."""

    NOTHING = auto()
    ONE_MEAN = auto()
    NOT_ONE_MEAN = auto()
    ZERO_OF_SAMPLES = auto()
    """Some parts have no loss, and that of the others seems to be a mean over all samples."""
    METRIC = auto()

    @property
    def is_by_samples(self) -> bool:
        return self not in (Verdict.NOTHING, Verdict.ONE_MEAN)


class Form(NamedTuple):
    """The count, factor and divisors by which the losses of two micro-batches are compared.

    Fields typed ``Any`` may be accelerator tensors.
    """

    samples: float = 1.0
    counted: Any = 0.0
    factor: Any = 1.0
    least: Any = 0.0
    most: Any = 0.0
    """The largest divisor among the loss's terms, as ``least`` is the smallest. Both are 0 if none was read."""

    @classmethod
    def of(cls, share: Share) -> Form:
        divisors = [divisor for divisor in share.divisors if divisor >= 0] or [0.0]
        return cls(share.samples, share.counted, share.factor, min(divisors), max(divisors))


class Weighting(NamedTuple):
    """How one call of ``dist.backward`` in a step is weighted. It is part of the run's state, and the same on all ranks."""

    unit: Unit = Unit()
    mode: Mode = Mode.BY_COUNT
    reference: Form = Form()

    @classmethod
    def first(cls, share: Share) -> Weighting:
        """Return a run's initial weighting, given the loss of its first micro-batch."""
        if not arithmetic_flags.compares_losses():
            return cls(Unit.of(share))
        if share.is_keyword and not is_count(share.counted):
            return cls(mode=Mode.COUNT_IS_METRIC)
        return cls(Unit.of(share), Mode.FIRST_STEP, _reference(share) or Form())

    @classmethod
    def from_numbers(cls, numbers: Sequence[float]) -> Weighting:
        samples, counted, *rest = numbers
        unit = Unit(samples, counted)
        return cls(unit, Mode(int(rest[0])), Form(*rest[1:])) if rest else cls(unit)

    def as_numbers(self) -> tuple[float, ...]:
        """Return the stored form. Earlier releases know only ``BY_COUNT``, which they store as the unit alone."""
        rest = () if self.mode is Mode.BY_COUNT else (self.mode, *self.reference)
        return tuple(map(float, (*self.unit, *rest)))

    @property
    def is_undecided(self) -> bool:
        return self.mode >= Mode.FIRST_STEP

    def count_for(self, keyword: object, declared: object, samples: int) -> object:
        """Choose the ``count`` for ``share_of`` from ``dist.backward(count=)`` and the adapter's ``loss_count``."""
        if keyword is None:
            return samples if declared is None and self.mode is Mode.BY_SAMPLES else declared
        is_weight = declared is not None or isinstance(keyword, Share)
        if is_weight or not arithmetic_flags.compares_losses():
            return keyword
        return Keyword(keyword, is_checked=self.is_undecided)

    def usual_count(self, samples: float) -> float:
        """Return the expected loss count of a micro-batch with ``samples``. Using it weights the batch by its samples."""
        usual = self.reference if self.reference.counted else self.unit
        return float(samples * usual.counted / usual.samples)

    def overrules(self, form: Form, *, is_keyword: bool, has_exchanged: bool) -> Any:
        """Return whether a micro-batch is weighted by ``usual_count`` instead of its own count.

        The result is a bool, or a tensor on the device of ``form``.

        Args:
            is_keyword: whether the count came from ``dist.backward(count=)``.
            has_exchanged: whether the step has used a collective, and so may know the count of the whole batch.
        """
        if is_keyword:
            return self.mode is Mode.COUNT_IS_METRIC or self._is_metric(form)
        usual = self.reference
        if not self.is_undecided:
            return False
        if not usual.most:  # no part has had a loss yet, as with rare targets
            return (form.most > 0) & (
                _differ(form.factor, 1.0) if has_exchanged else _is_fraction(form)
            )
        has_other_terms = (
            (form.counted == 0)
            | _differ(form.least * usual.counted, usual.least * form.counted)
            | _differ(form.most * usual.counted, usual.most * form.counted)
        )
        is_weighted = _differ(form.factor, usual.factor)
        if self.mode is not Mode.FIRST_STEP and not has_exchanged:
            # Schedules and loss scales change the factor between steps too, but not in proportion to the count.
            is_weighted = is_weighted & _close(
                form.factor * self.usual_count(form.samples), usual.factor * form.counted
            )
        return (form.most > 0) & (has_other_terms | is_weighted)

    def _is_metric(self, form: Form) -> Any:
        """Return whether ``count=`` is only a metric: it is not a valid count, or it changed while the loss's divisors
        did not.
        """
        usual = self.reference
        is_invalid = is_count(form.counted) ^ True
        if not usual.least:
            return is_invalid
        is_same_mean = (
            _close(form.least * usual.samples, usual.least * form.samples)
            & _close(form.most * usual.samples, usual.most * form.samples)
            & _close(form.factor, usual.factor)
        )
        has_changed = _differ(form.counted, self.usual_count(form.samples))
        if usual.counted in (usual.samples, usual.least):  # a true count, whose 0 leaves a part out
            has_changed = has_changed & (form.counted != 0)
        return is_invalid | (is_same_mean & has_changed)

    def weight_of(self, share: Share, *, has_exchanged: bool = False) -> float:
        """Return the count by which a part is weighted."""
        if self.overrules(Form.of(share), is_keyword=share.is_keyword, has_exchanged=has_exchanged):
            return self.usual_count(share.samples)
        return share.counted

    def judge(self, batch: Evidence) -> Verdict:
        """Return the verdict on how the loss is averaged, from a batch that used this weighting."""
        if batch.part.is_keyword:
            is_idle = batch.was_overruled and not batch.is_uneven
            if self.mode is Mode.COUNT_IS_METRIC or batch.has_invalid_count or is_idle:
                return Verdict.METRIC
        if not batch.adds_up:
            return Verdict.NOT_ONE_MEAN
        if batch.is_uneven:
            return Verdict.ONE_MEAN
        is_in_doubt = batch.empty_samples and self.is_undecided and batch.part.is_read
        if is_in_doubt and (batch.was_overruled or self._is_over_samples(batch)):
            return Verdict.ZERO_OF_SAMPLES
        return Verdict.NOTHING

    def _is_over_samples(self, batch: Evidence) -> bool:
        """Return whether the non-empty micro-batches appear to divide their loss by a total that covers the empty ones
        too.
        """
        part = batch.part
        if batch.has_exchanged and (part.factor != 1 or part.has(Kind.DIVIDED)):
            return True
        if _is_fraction(self.reference) and Form.of(part) == self.reference:
            return True
        if part.has(Kind.TARGETS) or part.samples < MIN_TELLING_SAMPLES:
            return False
        is_usual = self.mode is Mode.EVEN and part.counted == self.usual_count(part.samples)
        return part.counted == part.samples or (is_usual and part.counted % part.samples == 0)

    def after(self, batch: Evidence, verdict: Verdict) -> Weighting:
        """Return the weighting of the next step."""
        if verdict is Verdict.METRIC:
            return Weighting(mode=Mode.COUNT_IS_METRIC)
        if verdict is Verdict.NOT_ONE_MEAN:
            return Weighting(mode=Mode.BY_SAMPLES)
        unit = self.unit.after(total_count(batch, verdict), batch.samples)
        if not self.is_undecided:
            return Weighting(unit, self.mode)
        if verdict is Verdict.ONE_MEAN:
            return Weighting(unit)
        if not batch.empty_samples:
            return Weighting(unit, Mode.EVEN, _reference(batch.part) or Form())
        reference = self.reference if self.reference.most else _reference(batch.part)
        return Weighting(unit, max(self.mode, Mode.UNDECIDED), reference or Form())


def total_count(batch: Evidence, verdict: Verdict) -> float:
    """Return the divisor for the weighted sum of a batch's parts.

    When weighting by samples, the parts without a loss are included.
    """
    if verdict.is_by_samples and 0 < batch.empty_samples < batch.samples:
        return batch.counted * batch.samples / (batch.samples - batch.empty_samples)
    return batch.counted


def _reference(share: Share) -> Form | None:
    form = Form.of(share)
    return form if form.most and all(map(math.isfinite, form)) else None


def _is_fraction(form: Form) -> Any:
    """Return whether the loss's factor looks like the fraction of samples that the loss covers.

    Only fractions below one half qualify, since 0.5 is more often a constant.
    """
    if form.samples <= MIN_TELLING_SAMPLES:
        return False
    chosen = (form.factor * form.samples + 0.5) // 1
    is_whole = (chosen > 0) & _close(form.factor * form.samples, chosen)
    return is_whole & (2 * chosen < form.samples) & (form.counted % (chosen + (chosen == 0)) == 0)


def _close(value: Any, other: Any) -> Any:
    return abs(value - other) <= ROUNDING * abs(other)


def _differ(value: Any, other: Any) -> Any:
    return abs(value - other) > ROUNDING * abs(other)
