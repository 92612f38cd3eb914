"""Validates the user's metrics, converts them to floats, and limits their number.

Scripts without torch use this module too.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from distroml.errors import DistroMLError
from distroml.runtime.control.messages import MAX_METRIC_NAME_CHARS

MAX_SHOWN_CHARS = 100


def as_metrics(values: object, giver: str) -> dict[str, float]:
    """Convert a mapping of metrics to floats. None yields an empty dict.

    Any scalar is accepted, including tensors and arrays with one element.

    Args:
        giver: the name of the function that produced the values, for error messages.

    Raises:
        DistroMLError: a value is not a number, or a name is not a string.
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
        # The name is sent as UTF-8.
        shown = name[:MAX_METRIC_NAME_CHARS].encode(errors="replace").decode()
        metrics[shown] = _as_float(value, name, giver)
    return metrics


def first_of(metrics: dict[str, float], count: int) -> dict[str, float]:
    """Return the first ``count`` metrics by name, so that all ranks select the same ones."""
    if len(metrics) <= count:
        return metrics
    return {name: metrics[name] for name in sorted(metrics)[:count]}


def _on_host(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Copy device tensors to the host with a single synchronization, without importing torch."""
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
