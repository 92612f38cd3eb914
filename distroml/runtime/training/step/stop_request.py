"""Requests to leave the training loop before its last step, from the agent or from the user's code.

``evaluate`` requests that on all ranks at once. ``train_step`` may request it on one rank only,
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
STOP = 1
"""Flag that ends the run after the current step."""
MOVE = 2
"""Flag that ends the generation after the current step, for a planned change of its ranks."""
VACATE = 4
"""Flag that stops after the current step with a checkpoint in any case, because the run resumes elsewhere."""
EARLY_STOP = 16
"""Flag that tells the other ranks that the run was over before the present step."""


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
    """Return whether ``value`` is a single Python, NumPy or torch boolean."""
    if isinstance(value, torch.Tensor):
        return value.dtype == torch.bool and value.numel() == 1
    return isinstance(value, (bool, np.bool_))
