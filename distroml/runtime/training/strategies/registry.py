"""The strategy that a specification names."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module

from distroml.model.layout.mesh import mesh_of
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.loop.strategy import Strategy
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
"""By name, so that one which the installed torch cannot run does not stop the others."""


def strategy_of(adapter: FrameworkAdapter) -> Strategy:
    """A new strategy for the adapter's job.

    Raises:
        DistroMLError: the installed torch is missing private names that the strategy needs.
    """
    module, name = _class_of(adapter.spec).rsplit(".", 1)
    kind: type[Strategy] = getattr(import_module(f"{__package__}.{module}"), name)
    require(*kind.torch_parts)
    return kind(adapter)


def preload_strategies() -> None:
    """Import them all, so that a recovery does not wait for that."""
    for module in ("compressed", *(one.rpartition(".")[0] for one in _CLASSES.values())):
        with suppress(ImportError, AttributeError):  # a job that needs it gets the error
            import_module(f"{__package__}.{module}")


def _class_of(spec: JobSpec) -> str:
    if spec.compression.has_error_feedback:
        return "compressed.WithErrorFeedback"
    if spec.compression.codec and spec.distributed.kind == "data_parallel":
        return "compressed.Compressed"
    if spec.distributed.kind == "hybrid" and mesh_of(spec).pipeline == mesh_of(spec).tensor == 1:
        return _CLASSES["hsdp"]
    return _CLASSES[spec.distributed.strategy]
