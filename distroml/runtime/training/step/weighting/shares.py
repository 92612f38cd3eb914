"""Describes how each part (micro-batch) of a batch averages its loss, and whether the parts can be combined.

The loss of a batch is ``sum(count * loss) / sum(count)`` over its parts. That equals the loss of the unsplit batch if
each term of the loss is divided by something proportional to ``count``.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.metrics import as_metrics
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.step.weighting.terms import Kind, Term, shows_its_count, terms_of

IGNORED = -100
"""The target that torch's cross-entropy leaves out."""
ROUNDING = 1e-4
"""The relative tolerance for comparing counts. Sums of class weights have only single precision."""
DIVISORS = 2 * len(Kind)
_ABSENT = -1.0
_NO_DIVISORS = (_ABSENT,) * DIVISORS
FROM_KEYWORD = "count="
OF_A_SUM = (
    "The loss looks like a sum, but is treated as a mean: the parts of a batch are averaged, not added up. For the gradient of "
    "one process, give dist.backward the mean over the samples, multiplied by dist.batch_samples."
)


class Share(NamedTuple):
    """A description of how the loss of one part of a batch was averaged."""

    samples: int
    counted: float
    """The number of items over which the loss is averaged, or ``samples`` if that is unknown."""
    divisors: tuple[float, ...] = _NO_DIVISORS
    """The smallest and the largest count among its terms of each ``Kind``; -1 if it has no such term."""
    factor: float = 1.0
    """The factor by which the user's code has multiplied the mean."""
    is_void: bool = False
    """Whether its gradients must not be used: nothing was counted, and they may be 0 / 0."""
    remark: str = ""
    """``OF_A_SUM``, ``FROM_KEYWORD``, the name of its worker's ``Verdict``, or nothing.
    Ranks of different releases exchange shares, so their fields are fixed."""

    @property
    def is_keyword(self) -> bool:
        """Whether ``counted`` came from ``dist.backward(count=)``."""
        return self.remark == FROM_KEYWORD

    @property
    def is_read(self) -> bool:
        """Whether ``counted`` was inferred from the loss's autograd graph, and some term counted anything."""
        return not self.is_keyword and max(self.divisors) > 0

    def has(self, kind: Kind) -> bool:
        return self.divisors[2 * kind] != _ABSENT


class Keyword(NamedTuple):
    """The ``count=`` argument of ``dist.backward``: a weight, or a metric in programs written for release 39b54a0f."""

    value: object
    is_checked: bool
    """Whether to inspect the loss's graph too, to decide between weight and metric."""


def share_of(loss: Tensor, count: object, samples: int, batch: Any) -> Share:
    """Return the ``Share`` of a part, from its declared count or else from the graph of its loss.

    An unsplit batch needs one too: it may have no targets, and a worker that steps independently is weighted later.

    Args:
        count: the count that the user's code declared, None, or the share from the pipeline stage that computed the
            loss.

    Raises:
        DistroMLError: the declared count is not a finite, non-negative number.
    """
    if isinstance(count, Share):
        return count
    if not arithmetic_flags.weights_loss_by_count() or not samples:
        return by_samples(samples)
    value = float(loss.detach())
    if isinstance(count, Keyword):
        terms = terms_of(loss, samples) if count.is_checked else None
        return keyword_share(count.value, plain_terms(terms), value, samples)
    if count is not None:
        return declared_share(count, value, samples)
    return share_by_terms(terms_of(loss, samples), value, samples, batch)


def declared_by(adapter: Any, batch: Any) -> object:
    """Return the adapter's ``loss_count(batch)``, or None if that attribute is not a function of one batch.

    Adapters that predate the method may use its name for something else.
    """
    method = adapter.loss_count
    if not callable(method):
        return None
    if inspect.ismethod(method):
        is_hook = _method_takes(method.__func__, 2)
    else:
        is_hook = not isinstance(method, nn.Module) and _takes(method, 1)
    if is_hook:
        return method(batch)
    guesses.decided(
        "loss_count",
        "The adapter's loss_count is no method that takes a batch, so it does not weight the loss.",
    )
    return None


def _takes(function: Any, arguments: int) -> bool:
    try:
        inspect.signature(function).bind(*range(arguments))
    except TypeError:
        return False
    except ValueError:
        pass  # some built-in functions have no signature
    return True


_method_takes = lru_cache(maxsize=8)(_takes)


def by_samples(samples: int) -> Share:
    return Share(samples, float(samples), is_void=samples == 0)


def is_count(number: Any) -> Any:
    """Return whether a number or single-element tensor is finite and non-negative, and so usable as a weight."""
    return (number >= 0) & (number < math.inf)


def plain_terms(terms: list[Term] | None) -> list[Term]:
    """Return the loss's terms if each is a plain mean with a visible divisor, or else an empty list."""
    if not terms or not all(map(shows_its_count, terms)):
        return []
    # A divisor of 1 or less may only guard against dividing by zero.
    return [
        term._replace(counted=term.counted * (term.counted > 1))
        if term.kind is Kind.DIVIDED
        else term
        for term in terms
    ]


def keyword_share(count: object, terms: Sequence[Term], loss: float, samples: int) -> Share:
    """Return the share of a part with ``count=``, whose loss has these ``plain_terms``."""
    number = as_metrics({"count": count}, "dist.backward")["count"]
    is_void = number == 0 and not math.isfinite(loss)
    factor = sum((term.factor for term in terms), 0.0)
    return Share(samples, number, _divisors(terms), factor, is_void, FROM_KEYWORD)


def declared_share(count: object, loss: float, samples: int) -> Share:
    """Return the share of a part whose ``count`` the user's code has declared."""
    number = as_metrics({"count": count}, "dist.backward")["count"]
    if not is_count(number):
        raise DistroMLError(
            f"The count of a loss is how many things it is the mean over, such as tokens, so 0 or more; it was {number:g}."
        )
    return Share(samples, number, is_void=number == 0 and not math.isfinite(loss))


def share_by_terms(terms: list[Term] | None, value: float, samples: int, batch: Any) -> Share:
    """Derive a part's share from the terms of its loss. ``queued`` applies the same rules on a device."""
    if terms is None or (value == 0 and terms and all(_is_empty(term, samples) for term in terms)):
        return Share(samples, 0.0 if value == 0 else float(samples))
    if not terms:
        return by_samples(samples)
    terms = with_padding(terms, batch)
    main = _main_term(terms)
    counted, factor = (float(samples), 1.0) if main is None else (main.counted, main.factor)
    is_void = counted == 0 and not (math.isfinite(value) or has_safe_gradients(terms))
    is_sum = all(term.kind is Kind.SUM and term.is_of_samples for term in terms)
    return Share(samples, counted, _divisors(terms), factor, is_void, OF_A_SUM if is_sum else "")


def with_padding(terms: list[Term], batch: Any) -> list[Term]:
    """Multiply the count of each term of unknown kind by the batch's number of ignored targets, if there are any.

    The real divisor of such a term may depend on the padding, so batches with different padding must not look
    identical.
    """
    if all(term.kind is not Kind.UNKNOWN for term in terms):
        return terms
    ignored = sum(_ignored_in(batch)) or 1
    return [
        term._replace(counted=term.counted * ignored) if term.kind is Kind.UNKNOWN else term
        for term in terms
    ]


def has_safe_gradients(terms: Sequence[Term]) -> bool:
    """Return whether ``terms`` have zero gradients without targets, even though their value is NaN.

    Such gradients are kept, because an optimizer treats zeros differently from None.
    """
    return all(
        term.kind is Kind.TARGETS or (term.kind is Kind.MEAN and term.is_masked_out)
        for term in terms
    )


def _is_empty(term: Term, samples: int) -> bool:
    """Return whether a term of a zero loss counted nothing.

    This recognizes guards against division by zero, such as ``count.clamp(min=1)`` and ``count + 1e-8``.
    """
    is_guarded = term.kind is Kind.DIVIDED and term.counted <= 1 and term.counted != samples
    return term.counted == 0 or term.is_masked_out or is_guarded


def _main_term(terms: Sequence[Term]) -> Term | None:
    """Return the term that determines the part's count, or None to count its samples."""
    first = min(terms, key=lambda term: term.kind)
    if first.kind is Kind.TARGETS:
        return first
    if all(term.kind is Kind.DIVIDED and term.is_of_samples for term in terms):
        # One may be over the same tokens and all classes, as in label smoothing.
        least = min(terms, key=lambda term: term.counted)
        return None if any(term.counted % (least.counted or math.inf) for term in terms) else least
    is_one_mean = all(term[:3] == (Kind.MEAN, first.counted, True) for term in terms)
    return first if is_one_mean else None


def _divisors(terms: Sequence[Term]) -> tuple[float, ...]:
    divisors = list(_NO_DIVISORS)
    for kind, count, *_ in terms:
        least = divisors[2 * kind]
        divisors[2 * kind] = count if least == _ABSENT else min(least, count)
        divisors[2 * kind + 1] = max(divisors[2 * kind + 1], count)
    return tuple(divisors)


def _ignored_in(batch: Any) -> Iterator[int]:
    if isinstance(batch, Tensor) and batch.dtype == torch.int64 and batch.layout == torch.strided:
        yield int((batch == IGNORED).sum())
    elif isinstance(batch, Mapping | list | tuple):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _ignored_in(part)
    elif dataclasses.is_dataclass(batch):
        for field in dataclasses.fields(batch):
            yield from _ignored_in(getattr(batch, field.name))


# --- several parts -------------------------------------------------------------------------------------------------


def representative(shares: Sequence[Share]) -> Share:
    """Return the most informative of ``shares``, for comparison with the parts of other shards."""
    return max(
        shares, key=lambda share: (share.counted > 0, max(share.divisors) > 0, share.is_keyword)
    )


def are_even(shares: Sequence[Share]) -> bool:
    """Return whether all non-empty micro-batches have the same count per sample.

    For one with ``count=``, the divisor read from its loss takes precedence.
    """
    sizes = [
        (
            max(share.divisors) if share.is_keyword and max(share.divisors) > 0 else share.counted,
            share.samples,
        )
        for share in shares
    ]
    rates = [size / samples for size, samples in sizes if size and samples]
    return not rates or math.isclose(min(rates), max(rates), rel_tol=ROUNDING)


def add_up(shares: Sequence[Share], *, is_first_step: bool) -> bool:
    """Return whether weighting the parts of a batch by their counts yields the loss of the whole batch."""
    if shares.count(shares[0]) == len(shares):
        return True
    shares = [
        Share(share.samples, share.counted) if share.is_keyword else share for share in shares
    ]
    first = representative(shares)
    others = (
        share for share in shares if share != first and (share.counted or max(share.divisors) > 0)
    )
    return not first.counted or all(_match(first, share, is_first_step) for share in others)


def _match(share: Share, other: Share, is_first_step: bool) -> bool:
    pairs = list(zip(share.divisors, other.divisors, strict=True))
    m, n = share.samples, other.samples
    if not _in_ratio(share.counted, other.counted, m, n):
        if other.counted and not math.isclose(share.factor, other.factor, rel_tol=ROUNDING):
            return False  # the user's code may have weighted them already
        ratio = share.counted, other.counted
        return all(a == b == _ABSENT or (a > 0 and _in_ratio(a, b, *ratio)) for a, b in pairs)
    # A term over pairs of samples, say, must not change a run's weighting at the short last batch of an epoch.
    if m != n and not is_first_step:
        return True
    ratios = [(1, 1), (m, n), (m * m, n * n)]
    if m > 1 and n > 1:
        ratios.append((m * (m - 1), n * (n - 1)))
    return all(
        _ABSENT in (a, b) or any(_in_ratio(a, b, *ratio) for ratio in ratios) for a, b in pairs
    )


def _in_ratio(a: float, b: float, to_a: float, to_b: float) -> bool:
    return math.isclose(a * to_b, b * to_a, rel_tol=ROUNDING)
