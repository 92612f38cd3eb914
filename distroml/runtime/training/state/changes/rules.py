"""Rules for merging the updates from the parts of a batch into the update of the whole batch."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

import torch
from torch import Tensor

from distroml.runtime.training.state.changes.terms import (
    BatchDependence,
    BatchReduction,
    Key,
    Term,
    Use,
)


class Rule(StrEnum):
    """A way to merge the values that workers and micro-batches compute for one buffer or attribute.

    Each part starts from the value at the start of the step, unless the rule's ``goes_on`` is true.
    """

    ONCE = "once"
    """The update does not depend on the batch, so all parts agree and it applies once."""
    SUM = "sum"
    """The increments of all parts are summed."""
    MEAN = "mean"
    MAX = "max"
    MIN = "min"
    LOCAL = "local"
    """Each worker keeps its own value, such as a cache or a logged metric."""
    TOTAL = "total"
    """Each part overwrites the value with its own sum, and these sums are added."""
    ELEMENTS = "elements"
    """Each part has set the elements of its samples."""
    RUNNING = "running"
    """Floats are averaged over the shards and integers come from the first shard, as for BatchNorm."""
    UNKNOWN = "unknown"
    """There is no rule. If shards differ, a buffer becomes their mean, and an attribute stays with its worker."""
    UNFIT = "unfit"
    """There is no rule, and it grows with the batch. It is merged as ``UNKNOWN``."""

    @property
    def goes_on(self) -> bool:
        """Whether a micro-batch continues from the value that the previous one in its shard left."""
        return self in (Rule.RUNNING, Rule.UNKNOWN, Rule.UNFIT, Rule.LOCAL)

    @property
    def is_missing(self) -> bool:
        """Whether this member means that no rule could be inferred."""
        return self in (Rule.UNKNOWN, Rule.UNFIT)

    @property
    def adds(self) -> bool:
        """Whether the rule sums the parts, so that even equal values merge into a different one."""
        return self in (Rule.SUM, Rule.TOTAL)

    @property
    def accumulates(self) -> bool:
        """Whether the value keeps what earlier steps have put into it."""
        return self in (Rule.SUM, Rule.MAX, Rule.MIN, Rule.ELEMENTS)

    @property
    def needs_start(self) -> bool:
        """Whether merging uses the values that the parts began with."""
        return self in (Rule.SUM, Rule.TOTAL, Rule.ELEMENTS, Rule.UNFIT)


DECLARED = (Rule.ONCE, Rule.SUM, Rule.MEAN, Rule.MAX, Rule.MIN, Rule.LOCAL)
"""The rules that an adapter may declare in ``state_rules``."""
_OF_OVERWRITTEN = {
    BatchReduction.MEAN: Rule.MEAN,
    BatchReduction.SUM: Rule.TOTAL,
    BatchReduction.MAX: Rule.MAX,
    BatchReduction.MIN: Rule.MIN,
}


def rule_of(key: Key, new: Term, *, is_whole: bool) -> Rule:
    """Infer the merge rule for the attribute ``key`` from ``new``, the abstract value assigned to it.

    Args:
        is_whole: whether the attribute is an integer or boolean tensor.
    """
    use, over = new.uses.get(key), new.over
    if not new.needs:
        return Rule.ONCE
    if use is None:
        return _OF_OVERWRITTEN.get(over, Rule.UNKNOWN)
    if use is Use.INDEXED:
        return Rule.ELEMENTS
    if use is Use.ADDED and (
        over is BatchReduction.SUM or (over is BatchReduction.EACH and is_whole)
    ):
        return Rule.SUM
    is_average = over is BatchReduction.MEAN or (over is BatchReduction.EACH and use is Use.SCALED)
    if use in (Use.ADDED, Use.SCALED) and is_average:
        return Rule.ONCE if is_whole else Rule.MEAN
    if use in (Use.MAX, Use.MIN):
        fits = over.name in (
            use.name,
            BatchReduction.EACH.name,
            BatchReduction.OTHER.name if is_whole else "",
        )
        if fits or (new.needs is BatchDependence.SHAPE and over is BatchReduction.MEAN):
            return Rule[use.name]
    grows = over is BatchReduction.SUM or (
        new.needs is BatchDependence.SHAPE and over is BatchReduction.OTHER
    )
    return Rule.UNFIT if grows else Rule.UNKNOWN


def is_cache(key: Key, new: Term, *, is_conditional: bool, is_tensor: bool) -> bool:
    """Return whether a value that depends on the batch could be recomputed by any worker, like a table of positions."""
    use = new.uses.get(key)
    if use is None:
        return new.needs is BatchDependence.SHAPE or (
            is_conditional and new.over is BatchReduction.EACH
        )
    if use is Use.INDEXED:
        return not is_tensor or new.needs is BatchDependence.SHAPE
    return (
        new.needs is BatchDependence.SHAPE
        and use is not Use.ADDED
        and new.over in (BatchReduction.EACH, BatchReduction.MEAN)
    )


def joined(rules: set[Rule]) -> Rule:
    """Return the rule for a value that several functions change."""
    if len(rules) > 1 and Rule.SUM in rules:  # what was added cannot be told from the rest
        return Rule.UNFIT
    others = rules - {Rule.ONCE} or rules
    return next(iter(others)) if len(others) == 1 else Rule.UNKNOWN


def merged(rule: Rule, start: Tensor, rows: Tensor, shares: Tensor) -> Tensor | None:
    """Merge ``rows``, the parts' updates of ``start``, into one flat value, or return None if the rule fails.

    Args:
        shares: each row's fraction of the samples, in float64.
    """
    if len(rows) == 1:
        return rows[0]
    if rule in (Rule.MEAN, Rule.RUNNING):
        return _mean(rows, shares)
    if rule in (Rule.MAX, Rule.MIN):
        return rows.amax(0) if rule is Rule.MAX else rows.amin(0)
    if rule in (Rule.SUM, Rule.TOTAL):
        adds = rule is Rule.SUM or is_unchanged(rows, start)  # a layer may not have been called
        return _sum(rows, start if adds else torch.zeros_like(start))
    if rule is Rule.ELEMENTS:
        result = last_set(rows, start)
        return result if (_equal(rows, start) | _equal(rows, result)).all() else None
    return rows[0] if is_unchanged(rows, rows[0]) else None


def fallback(rule: Rule, start: Tensor, rows: Tensor, shares: Tensor) -> Tensor:
    """Merge ``rows`` after their rule has failed: use the weighted mean for floats, and the first row otherwise.

    Under ``ELEMENTS``, this applies only to the elements that were set to conflicting values.
    """
    mean = _mean(rows, shares)
    if rule is not Rule.ELEMENTS:
        return mean
    result = last_set(rows, start)
    return torch.where((_equal(rows, start) | _equal(rows, result)).all(0), result, mean)


def shares_of(samples: Sequence[float]) -> Tensor:
    """Return each part's fraction of the total number of samples."""
    shares = torch.tensor(samples, dtype=torch.float64)
    return shares / shares.sum()


def is_unchanged(rows: Tensor, start: Tensor) -> bool:
    has_same_bits = rows.view(torch.uint8).equal(start.view(torch.uint8).expand(len(rows), -1))
    return has_same_bits or bool(_equal(rows, start).all())


def _mean(rows: Tensor, shares: Tensor) -> Tensor:
    """Return the weighted mean, for dtypes that can be averaged; otherwise the first row. Constants stay bitwise
    identical.
    """
    if not (rows.is_floating_point() or rows.is_complex()):
        return rows[0]
    wide = _wide(rows)
    mean = wide[0] * shares[0]
    for row, share in zip(wide[1:], shares[1:], strict=True):
        mean += row * share
    same = (wide == wide[0]).all(dim=0)
    return torch.where(same, wide[0], mean).to(rows.dtype)


def _sum(rows: Tensor, start: Tensor) -> Tensor:
    wide, base = _wide(rows), _wide(start)
    total = wide[0].clone()
    for row in wide[1:]:
        total += torch.where(row == base, 0, row - base)  # an infinity stays one
    return total.to(rows.dtype)


def last_set(rows: Tensor, start: Tensor) -> Tensor:
    """Return ``start`` with each element taken from the last row that changed it."""
    result = start
    for row in rows:
        result = torch.where(_equal(row, start), result, row)
    return result


def _wide(values: Tensor) -> Tensor:
    if values.is_complex():
        return values.to(torch.complex128)
    return values.to(torch.float64 if values.is_floating_point() else torch.int64)


def _equal(tensor: Tensor, other: Tensor) -> Tensor:
    tensor, other = _wide(tensor), _wide(other)
    return (tensor == other) | (tensor.isnan() & other.isnan())
