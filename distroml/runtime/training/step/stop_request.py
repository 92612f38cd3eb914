"""A run that ends before its last step because its own code requests it.

``evaluate`` requests this on all ranks at once. ``train_step`` may request it on one rank only,
when the others are already in the next step. So the request travels in that step's note, which all
ranks have before the parameters change: they abandon the step, and the run ends where it was
requested. If the rank is lost before it passes the request on, the request is lost too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

STOP_NAME = "stop"
"""Key under which ``train_step`` and ``evaluate`` ask for the end of the run."""
EARLY_STOP = 16
"""Flag that tells the other ranks, next to ``dist.STOP`` and the others, that the run was over before the present step."""


class StepWithdrawn(BaseException):
    """Raised to leave ``train_step`` in a step that does not count, because the run was over before it."""


def take_stop(returned: Any) -> tuple[Any, bool]:
    """Split what user code returned into its metrics and whether it asks to stop.

    A number under that name is a metric.
    """
    if not isinstance(returned, Mapping) or not _is_bool(returned.get(STOP_NAME)):
        return returned, False
    rest = {name: value for name, value in returned.items() if name != STOP_NAME}
    return rest, bool(returned[STOP_NAME])


def _is_bool(value: object) -> bool:
    """Whether it is a truth value of Python, numpy or torch, as comparisons return them."""
    if isinstance(value, torch.Tensor):
        return value.dtype == torch.bool and value.numel() == 1
    return isinstance(value, (bool, np.bool_))
