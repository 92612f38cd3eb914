"""Computes a part's weight on the accelerator, without waiting for its loss.

The count of a loss, such as its number of non-padding targets, is a device tensor that the backward pass needs. So the
weight is computed on the device too, by the rules of ``shares``. The host reads the part's ``Share`` later, with the
step's other values.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.weighting.choice import Form, Weighting
from distroml.runtime.training.step.weighting.shares import (
    Keyword,
    Share,
    declared_share,
    has_safe_gradients,
    keyword_share,
    plain_terms,
    share_by_terms,
    share_of,
    with_padding,
)
from distroml.runtime.training.step.weighting.terms import (
    Kind,
    Term,
    queued_terms_of,
    tensors_in,
    with_values,
)


class QueuedShare(NamedTuple):
    """The fields of a ``Share`` that the backward pass needs, as numbers or as scalar device tensors."""

    counted: float | Tensor
    is_void: bool | Tensor
    read: Callable[[], Share]
    """A callback that returns the full ``Share``. Call it only after the readback has waited."""
    form: Callable[[], Form] | None = None
    """A callback that computes the loss's ``Form`` on the device, or None if the count was declared."""
    is_keyword: bool = False

    @classmethod
    def of(cls, share: Share) -> QueuedShare:
        return cls(
            share.counted, share.is_void, lambda: share, partial(Form.of, share), share.is_keyword
        )

    def under(self, weighting: Weighting, *, has_exchanged: bool = False) -> QueuedShare:
        """Return this share with ``Weighting.weight_of`` as its count. ``read`` still returns the original."""
        if self.form is None or not (self.is_keyword or weighting.is_undecided):
            return self
        form = self.form()
        is_overruled = weighting.overrules(
            form, is_keyword=self.is_keyword, has_exchanged=has_exchanged
        )
        usual = weighting.usual_count(form.samples)
        if not isinstance(is_overruled, Tensor):
            return self._replace(counted=usual, is_void=False) if is_overruled else self
        counted = _on_device(self.counted, is_overruled).masked_fill(is_overruled, usual)
        return self._replace(
            counted=counted, is_void=self.is_void is not False and ~is_overruled & self.is_void
        )


def queue_share(
    loss: Tensor, count: object, samples: int, batch: Any, readback: Readback
) -> QueuedShare:
    """Compute a part's share like ``share_of``, but without waiting for the device."""
    if (
        loss.is_cpu
        or isinstance(count, Share)
        or not arithmetic_flags.weights_loss_by_count()
        or not samples
    ):
        return QueuedShare.of(share_of(loss, count, samples, batch))
    value = loss.detach().reshape(())
    if isinstance(count, Keyword):
        return _of_keyword(count, loss, samples, readback)
    if count is not None:
        return _declared(count, value, samples, readback)
    factors: list[Tensor] = []
    terms = queued_terms_of(loss, samples, factors)
    fields = [*factors, *tensors_in(terms or [])]
    if terms is not None and not fields and not any(_may_be_empty(term) for term in terms):
        return QueuedShare.of(share_by_terms(terms, 1.0, samples, batch))  # whatever the value
    loss_on_host, *on_host = readback.request([value, *fields])

    def read() -> Share:
        known = terms and with_values(terms, on_host[len(factors) :])
        has_terms = all(on_host[: len(factors)])
        return share_by_terms(known if has_terms else None, float(loss_on_host), samples, batch)

    counted, is_main = _counted(terms or [], value, samples)
    for factor in factors:
        counted = torch.where(factor.reshape(()) == 0, _counted([], value, samples)[0], counted)

    def form() -> Form:
        if not terms:
            return Form(samples, counted)
        factor = _on_device(1.0, value)
        for term, is_main_term in reversed(list(zip(terms, is_main, strict=True))):
            factor = _where(is_main_term, term.factor, factor)
        least, most = _extremes(with_padding(terms, batch), factors, value)
        return Form(
            samples, counted, factor, least, most.masked_fill(_is_empty(terms, value, samples), 0.0)
        )

    is_safe = not terms or has_safe_gradients(terms)
    return QueuedShare(
        counted, False if is_safe else (counted == 0) & ~value.isfinite(), read, form
    )


def _of_keyword(count: Keyword, loss: Tensor, samples: int, readback: Readback) -> QueuedShare:
    value, keyword = loss.detach().reshape(()), count.value
    factors: list[Tensor] = []
    terms = plain_terms(queued_terms_of(loss, samples, factors) if count.is_checked else None)
    fields = [*factors, *tensors_in(terms)]
    if isinstance(keyword, Tensor) and not keyword.is_cpu and keyword.numel() == 1:
        counted, may_be_void = keyword.detach().reshape(()).double(), True
    else:
        number = keyword_share(keyword, [], 1.0, samples).counted
        if number and not fields:
            return QueuedShare.of(keyword_share(number, terms, 1.0, samples))
        counted, may_be_void = _on_device(number, value), not number
    count_on_host, loss_on_host, *on_host = readback.request([counted, value, *fields])

    def read() -> Share:
        known = with_values(terms, on_host[len(factors) :]) if all(on_host[: len(factors)]) else []
        return keyword_share(count_on_host, known, float(loss_on_host), samples)

    def form() -> Form:
        extremes = _extremes(terms, factors, value) if terms else ()
        return Form(samples, counted, sum(term.factor for term in terms), *extremes)

    is_void = may_be_void and (counted == 0) & ~value.isfinite()
    return QueuedShare(counted, is_void, read, form, is_keyword=True)


def _declared(count: object, value: Tensor, samples: int, readback: Readback) -> QueuedShare:
    if isinstance(count, Tensor) and not count.is_cpu and count.numel() == 1:
        counted = count.detach().reshape(()).double()
    elif (share := declared_share(count, 1.0, samples)).counted:
        return QueuedShare.of(share)
    else:
        counted = _on_device(0.0, value)
    number, loss = readback.request([counted, value])
    is_void = (counted == 0) & ~value.isfinite()
    return QueuedShare(counted, is_void, lambda: declared_share(number, float(loss), samples))


def _may_be_empty(term: Term) -> bool:
    is_small = term.counted == 0 or (term.kind is Kind.DIVIDED and term.counted <= 1)
    return is_small or term.is_masked_out


def _counted(terms: list[Term], value: Tensor, samples: int) -> tuple[Tensor, list[bool | Tensor]]:
    """Return the part's count, and for each term whether the count is that term's."""
    first = min(terms, key=lambda term: term.kind, default=None)
    if first is not None and first.kind is Kind.TARGETS:  # its count is 0 if all terms are empty
        return _on_device(first.counted, value), [term is first for term in terms]
    counted = _on_device(samples, value)
    is_main: list[bool | Tensor] = [False] * len(terms)
    kinds = {term.kind if term.is_of_samples else None for term in terms}
    if kinds in ({Kind.DIVIDED}, {Kind.MEAN}):
        counts = torch.stack([_on_device(term.counted, value) for term in terms])
        least = counts.amin()
        divisor = least.masked_fill(least == 0, math.inf)
        fits = (counts % divisor == 0 if Kind.DIVIDED in kinds else counts == least).all()
        counted, is_main = torch.where(fits, least, counted), list(fits & (counts == least))
    return counted.masked_fill(_is_empty(terms, value, samples), 0.0), is_main


def _is_empty(terms: list[Term], value: Tensor, samples: int) -> Tensor:
    is_empty = value == 0
    for term in terms:
        count = _on_device(term.counted, value)
        is_guarded = term.kind is Kind.DIVIDED and (count <= 1) & (count != samples)
        is_empty = is_empty & ((count == 0) | term.is_masked_out | is_guarded)
    return is_empty


def _extremes(terms: list[Term], factors: list[Tensor], like: Tensor) -> tuple[Tensor, Tensor]:
    """Return the smallest and the largest count of the terms, or zeros if a factor of the whole loss is zero."""
    counts = torch.stack([_on_device(term.counted, like) for term in terms])
    for factor in factors:
        counts = counts.masked_fill(factor.reshape(()) == 0, 0.0)
    return counts.amin(), counts.amax()


def _where(condition: bool | Tensor, number: float | Tensor, otherwise: Tensor) -> Tensor:
    if isinstance(condition, Tensor):
        return torch.where(condition, _on_device(number, otherwise), otherwise)
    return _on_device(number, otherwise) if condition else otherwise


def _on_device(number: float | Tensor, like: Tensor) -> Tensor:
    """Return ``number`` as a tensor on the device of ``like``, without a blocking copy from the host."""
    if isinstance(number, Tensor):
        return number
    return torch.full((), number, dtype=torch.float64, device=like.device)


@contextmanager
def zeroed_if(
    is_void: Tensor, parameters: Iterable[nn.Parameter], *, adding: bool
) -> Iterator[None]:
    """Zero the gradients computed in this context if ``is_void`` is true on the device.

    A weight of 0 would not remove their NaNs.

    Args:
        adding: whether the gradients are added to earlier ones, which only -0.0 leaves bitwise unchanged.
    """
    zeroed = partial(_zeroed, is_void, -0.0 if adding else 0.0)
    with ExitStack() as hooks:
        for parameter in parameters:
            if parameter.requires_grad:
                hooks.enter_context(parameter.register_hook(zeroed))
        yield


def _zeroed(is_void: Tensor, zero: float, gradient: Tensor | None) -> Tensor | None:
    if gradient is None:
        return None
    if gradient.is_sparse:
        gradient = gradient.coalesce().clone()
        gradient.values().masked_fill_(is_void, zero)
        return gradient
    return gradient.masked_fill(is_void.to(gradient.device), zero)
