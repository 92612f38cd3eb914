"""Requests to leave the training loop before its last step, from the agent or from the user's code.

A request from ``evaluate`` reaches all ranks at once. ``train_step`` may make one on a single rank, when the others are
already in the next step. So the request is sent with that step's flags, which all ranks receive before the parameters
change. They abandon the step, and the run ends where the request was made. If the rank is lost before it sends the
request, the request is lost too.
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
    """Raised to leave ``train_step`` and roll the step back, for example because the run had ended before it."""


def take_stop(returned: Any) -> tuple[Any, bool]:
    """Split the result of ``train_step`` or ``evaluate`` into its metrics and whether it asks to stop.

    Only a boolean under the key ``stop`` is a request. A number under that key is an ordinary metric.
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
