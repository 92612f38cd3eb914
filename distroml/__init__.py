"""DistroML: fault-tolerant distributed training with no special node.

This package exports the API for training code and notebooks. Names are loaded on first use, so importing the package
never imports torch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from distroml import _moved
from distroml.spec import JobSpec

if TYPE_CHECKING:
    from distroml.errors import WorkerFenced as WorkerFenced
    from distroml.errors import WorkerLost as WorkerLost
    from distroml.runtime.control.worker_side.barriers import BarrierTimeout as BarrierTimeout
    from distroml.runtime.script.inside.deadline import time_left as time_left
    from distroml.runtime.script.inside.elastic.run import elastic as elastic
    from distroml.runtime.script.inside.fronts.loops.batches import batches as batches
    from distroml.runtime.script.inside.fronts.loops.epochs import epochs as epochs
    from distroml.runtime.script.inside.fronts.loops.steps import steps as steps
    from distroml.runtime.script.inside.log import log as log
    from distroml.runtime.script.inside.log import saved as saved
    from distroml.runtime.training.adapter.base import FrameworkAdapter as FrameworkAdapter
    from distroml.runtime.training.checkpointing.manager import (
        CheckpointManager as CheckpointManager,
    )
    from distroml.runtime.training.communication.launched import communicator as communicator
    from distroml.runtime.training.communication.rendezvous import (
        CollectiveBroken as CollectiveBroken,
    )
    from distroml.runtime.training.frameworks.jax.adapter import JaxAdapter as JaxAdapter
    from distroml.runtime.training.frameworks.tensorflow.adapter import KerasAdapter as KerasAdapter
    from distroml.runtime.training.state.train_state import StateBlob as StateBlob
    from distroml.runtime.training.state.train_state import TrainState as TrainState
    from distroml.sdk.datasets import dataset as dataset
    from distroml.sdk.jobs.job import Job as Job
    from distroml.sdk.jobs.job import JobFailed as JobFailed
    from distroml.sdk.jobs.resubmitting import resubmit as resubmit
    from distroml.sdk.jobs.submitting import submit as submit
    from distroml.sdk.jobs.sweeps import sweep as sweep
    from distroml.sdk.orchestrator import TrainingOrchestrator as TrainingOrchestrator
    from distroml.sdk.registry import DatasetRegistry as DatasetRegistry

__version__ = "0.6.0"

_moved.install()

_LAZY = {
    "BarrierTimeout": "distroml.runtime.control.worker_side.barriers",
    "CollectiveBroken": "distroml.runtime.training.communication.rendezvous",
    "CheckpointManager": "distroml.runtime.training.checkpointing.manager",
    "DatasetRegistry": "distroml.sdk.registry",
    "FrameworkAdapter": "distroml.runtime.training.adapter.base",
    "JaxAdapter": "distroml.runtime.training.frameworks.jax.adapter",
    "Job": "distroml.sdk.jobs.job",
    "JobFailed": "distroml.sdk.jobs.job",
    "KerasAdapter": "distroml.runtime.training.frameworks.tensorflow.adapter",
    "StateBlob": "distroml.runtime.training.state.train_state",
    "TrainState": "distroml.runtime.training.state.train_state",
    "TrainingOrchestrator": "distroml.sdk.orchestrator",
    "WorkerFenced": "distroml.errors",
    "WorkerLost": "distroml.errors",
    "batches": "distroml.runtime.script.inside.fronts.loops.batches",
    "communicator": "distroml.runtime.training.communication.launched",
    "dataset": "distroml.sdk.datasets",
    "elastic": "distroml.runtime.script.inside.elastic.run",
    "epochs": "distroml.runtime.script.inside.fronts.loops.epochs",
    "log": "distroml.runtime.script.inside.log",
    "resubmit": "distroml.sdk.jobs.resubmitting",
    "saved": "distroml.runtime.script.inside.log",
    "steps": "distroml.runtime.script.inside.fronts.loops.steps",
    "submit": "distroml.sdk.jobs.submitting",
    "sweep": "distroml.sdk.jobs.sweeps",
    "time_left": "distroml.runtime.script.inside.deadline",
}

__all__ = [
    "BarrierTimeout",
    "CheckpointManager",
    "CollectiveBroken",
    "DatasetRegistry",
    "FrameworkAdapter",
    "JaxAdapter",
    "Job",
    "JobFailed",
    "JobSpec",
    "KerasAdapter",
    "StateBlob",
    "TrainState",
    "TrainingOrchestrator",
    "WorkerFenced",
    "WorkerLost",
    "__version__",
    "batches",
    "communicator",
    "dataset",
    "elastic",
    "epochs",
    "log",
    "resubmit",
    "saved",
    "steps",
    "submit",
    "sweep",
    "time_left",
]


def __dir__() -> list[str]:
    """List the lazily loaded names too, so that notebooks can complete them."""
    return sorted({*globals(), *__all__})


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module 'distroml' has no attribute '{name}'")
    import importlib

    from distroml.common.missing_packages import advice

    try:
        return getattr(importlib.import_module(_LAZY[name]), name)
    except ModuleNotFoundError as error:
        if hint := advice(error):
            raise ModuleNotFoundError(f"distroml.{name}: {hint}", name=error.name) from None
        raise
