"""A batch cut into parts that are computed one after the other, so that each needs less memory."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.data.order import rank_slice


def parts_of(batch: Any, samples: int, parts: int, least: int = 1) -> list[tuple[Any, int]]:
    """``batch`` in at most ``parts`` parts of about the same size, each with the number of its samples.

    Args:
        samples: in the batch; 0 for a stand-in, which stays whole.
        least: what the model needs at a time.

    Raises:
        DistroMLError: nothing in it has that many rows.
    """
    count = min(parts, samples // least)
    if count <= 1:
        return [(batch, samples)]
    spans = [rank_slice(samples, part, count) for part in range(count)]
    cut = [(_rows(batch, samples, begin, end), end - begin) for begin, end in spans]
    if cut[0][0] is batch:
        raise DistroMLError(
            f"hyperparameters.accumulate cuts a batch along the first dimension of its tensors, and this "
            f"{type(batch).__name__} has none of {samples} rows."
        )
    return cut


def _rows(value: Any, samples: int, begin: int, end: int, is_inside: bool = False) -> Any:
    """Slice rows ``begin`` to ``end`` from everything in ``value`` that has a row per sample; the
    rest is unchanged."""
    if isinstance(value, Tensor):
        return value[begin:end] if value.dim() and len(value) == samples else value
    if isinstance(value, Mapping):
        inner = {key: _rows(one, samples, begin, end, True) for key, one in value.items()}
        if all(inner[key] is value[key] for key in inner):
            return value
        return inner if type(value) is dict else type(value)(inner)  # type: ignore[call-arg]
    if isinstance(value, (list, tuple)):
        if (
            is_inside and len(value) == samples
        ):  # one item for each sample: a text, an image of its own size
            return value[begin:end]
        rows = [_rows(one, samples, begin, end, True) for one in value]
        if any(new is not old for new, old in zip(rows, value, strict=True)):
            return type(value)(*rows) if hasattr(value, "_fields") else type(value)(rows)
        return value
    return value
