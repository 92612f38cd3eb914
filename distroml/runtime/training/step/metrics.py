"""Metrics as the user's code gives them, made plain: floats by name, and no more of them than are kept of a record.

Scripts without torch use this too.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from distroml.errors import DistroMLError
from distroml.runtime.control.messages import MAX_METRIC_NAME_CHARS

MAX_SHOWN_CHARS = 100


def as_metrics(values: object, giver: str) -> dict[str, float]:
    """``values`` as floats: anything that is one number will do, of torch and numpy too; None is no metric.

    Args:
        giver: whose they are, for errors.

    Raises:
        DistroMLError: something is not a number, or has no name; the message names it.
    """
    if values is None:
        return {}
    if not isinstance(values, Mapping):
        raise DistroMLError(
            f"{giver} must return a dict of metrics, not a {type(values).__name__}."
        )
    metrics = {}
    for name, value in _on_host(values).items():
        if not isinstance(name, str):
            raise DistroMLError(f"{giver} gave a metric the name {name!r}; names are strings.")
        shown = (
            name[:MAX_METRIC_NAME_CHARS].encode(errors="replace").decode()
        )  # it is sent as UTF-8
        metrics[shown] = _as_float(value, name, giver)
    return metrics


def first_of(metrics: dict[str, float], count: int) -> dict[str, float]:
    """At most ``count`` of them, the first in name order: the same on all ranks."""
    if len(metrics) <= count:
        return metrics
    return {name: metrics[name] for name in sorted(metrics)[:count]}


def _on_host(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """One wait for all that a device has. A program that has not loaded torch has no tensors."""
    if sys.modules.get("torch") is None:
        return values
    from distroml.runtime.training.communication.staging import Readback

    return Readback().request_numbers(values)


def _as_float(value: Any, name: str, giver: str) -> float:
    try:
        # Tensors and arrays of one element, whatever their shape, gradient or type.
        number = value.item() if callable(getattr(value, "item", None)) else value
        if not isinstance(number, (str, bytes, bytearray)):
            return float(number)
    except Exception:  # an arbitrary object may raise anything
        pass
    raise DistroMLError(f"{giver} gave {name!r} = {_shown(value)}; a metric is one number.")


def _shown(value: object) -> str:
    try:
        return repr(value)[:MAX_SHOWN_CHARS]
    except Exception:
        return f"a {type(value).__name__}"
