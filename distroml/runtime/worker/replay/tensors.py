"""Finds NaN and infinity in nested tensors."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

MAX_DEPTH = 6


class Flaw(NamedTuple):
    """The values of one tensor that are not finite."""

    value: str
    """The most severe value: ``nan``, ``inf`` or ``-inf``, in that order."""
    where: Tensor
    """A boolean mask of the elements with that value."""

    @property
    def may_be_mask(self) -> bool:
        """Whether the value is ``-inf``, which attention and logit masks use deliberately."""
        return self.value == "-inf"

    def rows(self, samples: int, *, by_guess: bool = False) -> list[int]:
        """Return the indices of the affected samples, or an empty list if no sample stands out.

        Args:
            by_guess: whether to also try samples in the second dimension, or with several rows each.
        """
        shape = self.where.shape
        if shape[:1] == (samples,):
            by_sample = self.where
        elif by_guess and shape[1:2] == (samples,):
            by_sample = self.where.transpose(0, 1)
        elif by_guess and shape and shape[0] % samples == 0:
            by_sample = self.where
        else:
            return []
        rows = by_sample.reshape(samples, -1).any(1).nonzero().flatten().tolist()
        return rows if len(rows) < samples or samples == 1 else []


def tensors_in(value: Any, depth: int = MAX_DEPTH) -> Iterator[Tensor]:
    """Yield the tensors in nested tuples, lists, mappings and dataclasses. Float arrays count as tensors."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, np.ndarray):
        if value.dtype.kind == "f":
            yield torch.from_numpy(value.astype(np.float64))
    elif depth:
        for item in _inside(value):
            yield from tensors_in(item, depth - 1)


def _inside(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        return list(value.values())
    if isinstance(value, list | tuple):
        return list(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return []


def flaw_in(value: Any) -> Flaw | None:
    """Locate the NaNs or infinities of the first non-finite tensor in ``value``, or return None if there is none.

    A tensor that only has ``-inf`` may be a mask, so any other non-finite tensor takes precedence.
    """
    flaws = (flaw for tensor in tensors_in(value) if (flaw := _flaw_of(tensor)))
    return min(flaws, key=lambda flaw: flaw.may_be_mask, default=None)


def is_plain(tensor: Tensor) -> bool:
    """Return whether ``tensor`` is safe to read, unlike the subclasses that stand in for data on other ranks."""
    return type(tensor) in (Tensor, nn.Parameter)


def _flaw_of(tensor: Tensor) -> Flaw | None:
    if not is_plain(tensor) or tensor.is_meta or tensor.is_nested:
        return None
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return None
    values = tensor.detach()
    if values.layout != torch.strided:
        values = values.coalesce().values() if values.is_sparse else values.values()
    elif not values.untyped_storage().nbytes():  # fsdp has freed it
        return None
    if values.element_size() == 1:
        values = values.float()
    where = ~values.isfinite()
    if not where.any():
        return None
    if values.is_complex() or values.isnan().any():
        return Flaw("nan", values.isnan().cpu() if values.isnan().any() else where.cpu())
    above = values.isposinf()
    return Flaw("inf", above.cpu()) if above.any() else Flaw("-inf", where.cpu())
