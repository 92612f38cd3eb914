"""The built-in adapter with steps that sleep, so that their times do not depend on the cores."""

from __future__ import annotations

import time
from typing import Any

from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter


class Sleeping(BuiltinAdapter):
    """An adapter that sleeps ``step_s`` per logical shard.

    After ``onset`` steps it sleeps ``factor`` times as long on ``slow_node`` or for ``heavy_shard``.
    """

    def init_distributed(self, plan: WorkerPlan) -> None:
        self.node = plan.node

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        options: dict[str, Any] = self.spec.model_options
        is_hit = self.node == options.get("slow_node") or dist.shard == options.get("heavy_shard")
        is_slow = is_hit and dist.step >= options["onset"]
        time.sleep(options["step_s"] * (options["factor"] if is_slow else 1))
        return super().train_step(state, batch, dist)
