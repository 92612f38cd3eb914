"""``Recording``, which also notes the samples of each process in each generation."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from distroml.runtime.training.step.dist import Dist
from tests.integration.recording import Recording


class ByProcess(Recording):
    def set_up(self, dist: Dist) -> None:
        self.notes = Path(os.environ["SIGNS"], f"read-{dist.group.generation}-{os.getpid()}")

    def train_step(self, state: Any, batch: Any, dist: Dist) -> Any:
        with self.notes.open("a") as file:
            file.write("".join(f"{number}\n" for number in batch[2].tolist()))
        return super().train_step(state, batch, dist)
