"""Adapters whose models are built on the meta device, at the size that ``model_options`` asks for."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import torch
from torch import nn

import distroml
from distroml.runtime.training.strategies.sharding import transport


class Stack(distroml.FrameworkAdapter):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        width, layers = (int(spec.model_options[name]) for name in ("width", "layers"))
        with torch.device("meta"):
            return nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(layers)))

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        return [(torch.randn(int(spec.model_options["width"])), 0) for _ in range(64)]

    def tensor_plan(self, model: Any) -> dict[str, str]:
        return {str(at): "rowwise" if at % 2 else "colwise" for at in range(len(model))}


class MostlyUnused(Stack):
    def forward(self, module: Any, batch: Any) -> Any:
        return module[0](batch[0])


class Measured(Stack):
    """Prints the peak of its GPU. Rounds are scaled down with the model, or their buffers would outweigh it."""

    def init_distributed(self, plan: Any) -> None:
        patch.object(transport, "GPU_ROUND_BYTES", 2**20).start()

    def loss(self, outputs: Any, batch: Any) -> Any:
        print("peak", torch.accelerator.max_memory_allocated(), flush=True)
        return super().loss(outputs, batch)
