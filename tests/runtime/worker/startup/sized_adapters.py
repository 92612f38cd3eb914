"""Adapters whose models are built on the meta device, at the size that ``model_options`` asks for."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import torch
from torch import nn

import distroml
from distroml.runtime.training.gradients import buckets
from distroml.runtime.training.strategies import zero
from distroml.runtime.training.strategies.mesh import early_sums
from distroml.runtime.training.strategies.sharding import reduce_scatter, transport


class Stack(distroml.FrameworkAdapter):
    """Prints the peak of its GPU. Buckets and rounds are scaled down with the model, or they would outweigh it."""

    def init_distributed(self, plan: Any) -> None:
        for module in (buckets, early_sums, reduce_scatter, transport, zero):
            for name in vars(module):
                if name.endswith(("BUCKET_BYTES", "ROUND_BYTES")):
                    patch.object(module, name, 2**19).start()

    def loss(self, outputs: Any, batch: Any) -> Any:
        if not outputs.is_cpu:
            print("peak", torch.accelerator.max_memory_allocated(), flush=True)
        return super().loss(outputs, batch)

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        width, layers = (int(spec.model_options[name]) for name in ("width", "layers"))
        with torch.device("meta"):
            return nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(layers)))

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        return [(torch.randn(int(spec.model_options["width"])), 0) for _ in range(64)]

    def tensor_plan(self, model: Any) -> dict[str, str]:
        return {str(at): "rowwise" if at % 2 else "colwise" for at in range(len(model))}


class MostlyFrozen(Stack):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model: Any = super().build_model(spec)
        model[1:].requires_grad_(False)
        return model  # type: ignore[no-any-return]


class MostlyUnused(Stack):
    def forward(self, module: Any, batch: Any) -> Any:
        return module[0](batch[0])
