"""Creates the strategy and the stepper that a job specification names."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any

from distroml.model.layout.mesh import mesh_of
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.loop.synchronous import SynchronousStepper
from distroml.runtime.training.loop.training import Stepper, Training
from distroml.runtime.training.torch_compat import require
from distroml.spec import JobSpec

_CLASSES = {
    "data_parallel": "data_parallel.DataParallel",
    "zero": "zero.Zero",
    "fsdp": "fsdp.strategy.Fsdp",
    "hsdp": "fsdp.strategy.Fsdp",
    "pipeline": "mesh.pipeline_parallel.Pipeline",
    "pipeline_parallel": "mesh.pipeline_parallel.Pipeline",
    "tensor": "mesh.tensor_parallel.TensorParallel",
    "tensor_parallel": "mesh.tensor_parallel.TensorParallel",
    "hybrid": "mesh.hybrid.Hybrid",
    "local_sgd": "asynchronous.local_sgd.strategy.LocalSgd",
    "diloco": "asynchronous.local_sgd.diloco.DiLoCo",
    "parameter_server": "asynchronous.parameter_server.strategy.ParameterServer",
}
"""The import path of each strategy. Imports are lazy, so that one which torch cannot run does not break the others."""
_STEPPERS = {
    "local_sgd": "asynchronous.local_sgd.stepper.LocalStepper",
    "diloco": "asynchronous.local_sgd.stepper.LocalStepper",
    "parameter_server": "asynchronous.parameter_server.stepper.ServerStepper",
}
"""The steppers of the strategies whose ranks do not synchronize in every step."""


def strategy_of(adapter: FrameworkAdapter) -> Strategy:
    """Create the strategy for the adapter's job.

    Raises:
        DistroMLError: the installed torch is missing private names that the strategy needs.
    """
    kind: type[Strategy] = _load(_class_of(adapter.spec))
    require(*kind.torch_parts)
    return kind(adapter)


def stepper_of(training: Training) -> Stepper:
    """Create the stepper that the job's strategy needs."""
    path = _STEPPERS.get(training.strategy.spec.distributed.kind)
    kind: type[Stepper] = SynchronousStepper if path is None else _load(path)
    return kind(training)


def preload_strategies() -> None:
    """Import all strategies and steppers, so that a recovery does not have to."""
    paths = *_CLASSES.values(), *_STEPPERS.values()
    for module in ("compressed", *(path.rpartition(".")[0] for path in paths)):
        with suppress(ImportError, AttributeError):  # a job that needs it gets the error
            import_module(f"{__package__}.{module}")


def _load(path: str) -> Any:
    module, name = path.rsplit(".", 1)
    return getattr(import_module(f"{__package__}.{module}"), name)


def _class_of(spec: JobSpec) -> str:
    if spec.compression.has_error_feedback:
        return "compressed.WithErrorFeedback"
    if spec.compression.codec and spec.distributed.kind == "data_parallel":
        return "compressed.Compressed"
    if spec.distributed.kind == "hybrid" and mesh_of(spec).pipeline == mesh_of(spec).tensor == 1:
        return _CLASSES["hsdp"]
    return _CLASSES[spec.distributed.strategy]
