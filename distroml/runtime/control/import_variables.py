"""Selects the variables in an adapter job's ``env`` that torch reads at import time.

They must be set before the forkserver imports torch, and so before a worker is forked.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from distroml.runtime.control.messages import WorkerPlan
from distroml.spec.scripts import variables_of

SINCE_ARITHMETIC: Final = 4
"""The first version of the numerical rules (``WorkerPlan.arithmetic``) that honors these variables.

Older jobs ignore them, because some change the training result.
"""
_OF_TORCH: Final = ("TORCH", "PYTORCH_")
_READ_LATER: Final = ("TORCH_HOME", "TORCH_NCCL_", "PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF")


def read_at_import(plan: WorkerPlan, inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the job's import-time torch variables whose values differ from ``inherited``.

    A job that has any needs its own forkserver.
    """
    if plan.arithmetic < SINCE_ARITHMETIC:
        return {}
    return {
        name: value
        for name, value in sorted(variables_of(plan.spec.env).items())
        if name.startswith(_OF_TORCH) and not name.startswith(_READ_LATER)
        if inherited.get(name) != value
    }
