"""The strategy that a specification names."""

from __future__ import annotations

from importlib import import_module

from distroml.runtime.training.adapter import FrameworkAdapter
from distroml.runtime.training.strategies.strategy import Strategy

_CLASSES = {
    "data_parallel": "data_parallel.DataParallel",
    "zero": "zero.Zero",
    "fsdp": "fsdp.Fsdp",
    "hsdp": "fsdp.Fsdp",
    "pipeline": "pipeline.Pipeline",
    "pipeline_parallel": "pipeline.Pipeline",
    "tensor": "tensor.TensorParallel",
    "tensor_parallel": "tensor.TensorParallel",
    "hybrid": "hybrid.Hybrid",
    "local_sgd": "local_sgd.LocalSgd",
    "diloco": "diloco.DiLoCo",
    "parameter_server": "parameter_server.ParameterServer",
}
"""Imported on demand: the parts of torch that some of them need take long to load."""


def strategy_of(adapter: FrameworkAdapter) -> Strategy:
    """A new strategy for the adapter's job."""
    module, name = _CLASSES[adapter.spec.distributed.strategy].split(".")
    kind: type[Strategy] = getattr(import_module(f"{__package__}.{module}"), name)
    return kind(adapter)
