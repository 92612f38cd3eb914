"""An adapter for jobs that train for as long as a test takes: their steps leave the processor to others."""

from __future__ import annotations

import time
from typing import Any

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter

STEP_S = 0.03


class Unhurried(BuiltinAdapter):
    """Trains the model and the dataset that the specification names."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        """The same step, after a pause."""
        time.sleep(STEP_S)
        return super().train_step(state, batch, dist)


class Talkative(Unhurried):
    """Writes a line in each step."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        print("one more step", flush=True)
        return super().train_step(state, batch, dist)
