"""The objects that together decide which batch a data loader yields next."""

from __future__ import annotations

from typing import Any


def parts_of(loader: object) -> list[Any]:
    """Return a loader, its dataset and its samplers, with None for those that it does not have."""
    parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
    return [loader, *parts, getattr(parts[-1], "sampler", None)]
