"""The per-worker memory formulas of docs/training/strategies.md, for four workers on one host."""

from __future__ import annotations

from typing import Any, NamedTuple

WORKERS = 4


class Side(NamedTuple):
    """A strategy and its formula."""

    distributed: dict[str, Any]
    models: float
    """Multiples of the size of all parameters."""
    layers: int = 0
    """Multiples of the size of the largest layer."""


SIDES = {
    "fsdp": Side({"strategy": "fsdp"}, 8 / WORKERS, 2),
    "hsdp": Side({"strategy": "hsdp", "mesh": {"replica": 2, "shard": 2}}, 4 / 2, 2),
    "zero": Side({"strategy": "zero"}, 1 + 6 / WORKERS),
    "pipeline": Side({"strategy": "pipeline"}, 9 / WORKERS),
    "tensor": Side({"strategy": "tensor"}, 9 / WORKERS),
    "hybrid": Side(
        {"strategy": "hybrid", "mesh": {"shard": 2, "pipeline": 2}}, 6 / WORKERS + 3 / 2
    ),
    "data_parallel": Side({}, 4 + 1 + 1 / WORKERS),
}
ONE_COPY = Side({"strategy": "fsdp", "copies": 1}, 4 / WORKERS, 2)
"""The configuration that holds the same state as torch's FSDP2."""
