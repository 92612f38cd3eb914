"""Splits a logical shard's batch into parts for gradient accumulation, which saves memory.

Samples are split before they are collated, since only ``collate`` knows which data in a batch belongs to which sample.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from distroml.runtime.datasets.order.permutation import rank_slice
from distroml.runtime.training.state import arithmetic_flags, guesses


class Parts(NamedTuple):
    """A batch that was collated in several parts. It is a tuple so that a DataLoader pins its contents."""

    parts: list[tuple[Any, int]]
    """Each part's batch and number of samples."""


@dataclass(frozen=True)
class Cutting:
    """The rule by which a job splits each batch into parts of about equal size.

    Args:
        most: the maximum number of parts.
        least_samples: the smallest batch that the model accepts.
    """

    most: int = 1
    least_samples: int = 1

    def spans(self, samples: int) -> list[tuple[int, int]]:
        count = max(1, min(self.most, samples // self.least_samples))
        return [rank_slice(samples, part, count) for part in range(count)]

    def joined(self, join: Callable[[Any], Any], samples: Any) -> Any:
        """Build a batch from samples or indices with ``join``, as ``Parts`` if the job splits its batches."""
        if self.most == 1 or not arithmetic_flags.accumulates_by_samples():
            return join(samples)
        spans = self.spans(len(samples))
        return Parts([(join(samples[begin:end]), end - begin) for begin, end in spans])


def parts_of(
    batch: Any, samples: int, cutting: Cutting, own: Any = lambda *_: None
) -> Sequence[tuple[Any, int]]:
    """Return the parts of a batch with their sample counts, splitting it now if it was collated whole.

    Args:
        samples: the size of the batch; 0 for a placeholder, which has one part.
        own: the adapter's ``slice_batch``.

    Raises:
        DistroMLError: the batch cannot be split, and the job is strict.
    """
    if isinstance(batch, Parts):
        return batch.parts if samples else [(batch.parts[0][0], 0)]
    spans = cutting.spans(samples)
    if len(spans) == 1:
        return [(batch, samples)]
    if (cut := _cut_by_hook(own, batch, samples, spans)) is None:
        cut = [_rows(batch, samples, *span) for span in spans]
        if cut[0] is batch:
            _warn_of_whole(f"this {type(batch).__name__} has none of {samples} rows")
            return [(batch, samples)]
        if arithmetic_flags.accumulates_by_samples() and (others := _of_other_rows(batch, samples)):
            _warn_of_whole(f"{min(others)} has no row for each sample")
            return [(batch, samples)]
    return [(part, end - begin) for part, (begin, end) in zip(cut, spans, strict=True)]


def _cut_by_hook(
    own: Any, batch: Any, samples: int, spans: Sequence[tuple[int, int]]
) -> list[Any] | None:
    """Split a batch with the adapter's ``slice_batch`` (``own``), or return None if that method is unsuitable."""
    if not is_slice_hook(own) or (first := own(batch, *spans[0])) is None:
        return None
    cut = [first, *(own(batch, *span) for span in spans[1:])]
    # An older adapter's method of this name may cut along time, or take a start and a length.
    if arithmetic_flags.checks_slice_hook() and _row_counts(batch) == {samples}:
        row_counts = [_row_counts(part) for part in cut]
        if all(len(counts) == 1 for counts in row_counts) and sum(map(max, row_counts)) > samples:
            _ignore_hook("does not return the samples from begin to end")
            return None
    return cut


def _row_counts(batch: Any) -> set[int]:
    return {len(tensor) for _, tensor in _tensors(batch, "batch")}


def _ignore_hook(why: str) -> None:
    guesses.decided(
        "slice_batch", f"The adapter's slice_batch {why}, so accumulate does not use it."
    )


def is_slice_hook(own: Any) -> bool:
    """Return whether an adapter's ``slice_batch`` takes (batch, begin, end), and log it if not.

    An adapter written before this hook existed may use the name for something else.
    """
    try:
        bound = inspect.signature(own).bind("batch", "begin", "end")
    except (TypeError, ValueError):
        is_hook = False
    else:
        last = bound.signature.parameters[list(bound.arguments)[-1]]
        # This excludes a signature such as (batch, n, dim=0).
        is_hook = last.default is last.empty or last.name in ("end", "stop")
    if not is_hook:
        _ignore_hook("does not take (batch, begin, end)")
    return is_hook


def has_packed_rows(batch: Any, samples: int, before: Any) -> bool:
    """Return whether a batch seems to concatenate a variable number of rows per sample, and warn if so.

    The sign is a tensor that does not have one row per sample and differs from that of the previous batch, ``before``.

    ``parts_of`` would cut such a tensor wrongly whenever it happens to have as many rows as there are samples.
    """
    earlier = dict(_tensors(before, "batch"))
    for name, tensor in _of_other_rows(batch, samples).items():
        if not torch.equal(torch.as_tensor(tensor), torch.as_tensor(earlier.get(name, tensor))):
            _warn_of_whole(f"{name} has {len(tensor)} rows in a batch of {samples} samples")
            return True
    return False


def _of_other_rows(batch: Any, samples: int) -> dict[str, Any]:
    """Return the tensors of a batch, by name, that have neither one row per sample nor a single row."""
    return {
        name: tensor for name, tensor in _tensors(batch, "batch") if len(tensor) not in (1, samples)
    }


def _tensors(value: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yield a batch's tensors and numeric arrays with their names, skipping inner lists, which may be per sample."""
    is_array = isinstance(value, np.ndarray) and value.dtype.kind in "biufc"
    if (is_array or isinstance(value, Tensor)) and value.ndim:
        yield name, value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _tensors(item, f"{name}[{key!r}]")
    elif isinstance(value, list | tuple) and name == "batch":
        for place, item in enumerate(value):
            yield from _tensors(item, f"{name}[{place}]")


def _warn_of_whole(why: str) -> None:
    guesses.unsure(
        "accumulate",
        f"hyperparameters.accumulate splits the batches of this loader along the first dimension of their tensors, and {why}.",
        "Such batches are computed in one piece, which needs more memory.",
        "Return a torch DataLoader, whose samples are split before they are collated, or define slice_batch(self, batch, begin, "
        "end) in the adapter.",
    )


def _rows(value: Any, samples: int, begin: int, end: int, is_inside: bool = False) -> Any:
    """Slice rows ``begin`` to ``end`` from everything in ``value`` that has a row per sample; the
    rest is unchanged."""
    if isinstance(value, Tensor) or (
        isinstance(value, np.ndarray) and arithmetic_flags.accumulates_by_samples()
    ):
        return value[begin:end] if value.ndim and len(value) == samples else value
    if isinstance(value, Mapping):
        inner = {key: _rows(item, samples, begin, end, True) for key, item in value.items()}
        if all(inner[key] is value[key] for key in inner):
            return value
        return inner if type(value) is dict else type(value)(inner)  # type: ignore[call-arg]
    if isinstance(value, (list, tuple)):
        # The list may have one item for each sample, such as a text or an image of its own size.
        if is_inside and len(value) == samples:
            return value[begin:end]
        rows = [_rows(item, samples, begin, end, True) for item in value]
        if any(new is not old for new, old in zip(rows, value, strict=True)):
            return type(value)(*rows) if hasattr(value, "_fields") else type(value)(rows)
        return value
    return value
