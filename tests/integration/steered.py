"""An adapter whose pace a test sets with files, so that a job is still there whenever the test needs it."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter

STEP_S = 0.3
LOOK_S = 0.02


class Steered(BuiltinAdapter):
    """Slow until ``$SIGNS/hurry`` exists; stands still within a step while ``$SIGNS/hold`` does."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        signs = Path(os.environ["SIGNS"])
        if not (signs / "hurry").exists():
            time.sleep(STEP_S)
        while (signs / "hold").exists():
            (signs / "held").touch()
            time.sleep(LOOK_S)
        return super().train_step(state, batch, dist)
