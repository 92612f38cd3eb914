"""DistroML: fault-tolerant distributed training with no special node.

What a user's training code and notebooks import. Names are loaded when first used, so that importing this
package never imports torch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from distroml.spec import JobSpec

if TYPE_CHECKING:
    from distroml.client.python.job import Job as Job
    from distroml.client.python.job import JobFailed as JobFailed
    from distroml.client.python.resubmitting import resubmit as resubmit
    from distroml.client.python.submitting import submit as submit
    from distroml.client.python.sweeps import sweep as sweep
    from distroml.errors import WorkerFenced as WorkerFenced
    from distroml.errors import WorkerLost as WorkerLost
    from distroml.external.datasets import dataset as dataset
    from distroml.external.orchestrator import TrainingOrchestrator as TrainingOrchestrator
    from distroml.external.registry import DatasetRegistry as DatasetRegistry
    from distroml.runtime.control.meetings import BarrierTimeout as BarrierTimeout
    from distroml.runtime.elastic.run import elastic as elastic
    from distroml.runtime.script.deadline import time_left as time_left
    from distroml.runtime.script.telling import log as log
    from distroml.runtime.script.telling import saved as saved
    from distroml.runtime.training.adapter import FrameworkAdapter as FrameworkAdapter
    from distroml.runtime.training.group.launched import communicator as communicator
    from distroml.runtime.training.group.rendezvous import CollectiveBroken as CollectiveBroken
    from distroml.runtime.training.state.checkpoint_manager import (
        CheckpointManager as CheckpointManager,
    )
    from distroml.runtime.training.state.train_state import StateBlob as StateBlob
    from distroml.runtime.training.state.train_state import TrainState as TrainState

__version__ = "0.1.0"

_LAZY = {
    "BarrierTimeout": "distroml.runtime.control.meetings",
    "CollectiveBroken": "distroml.runtime.training.group.rendezvous",
    "CheckpointManager": "distroml.runtime.training.state.checkpoint_manager",
    "DatasetRegistry": "distroml.external.registry",
    "FrameworkAdapter": "distroml.runtime.training.adapter",
    "Job": "distroml.client.python.job",
    "JobFailed": "distroml.client.python.job",
    "StateBlob": "distroml.runtime.training.state.train_state",
    "TrainState": "distroml.runtime.training.state.train_state",
    "TrainingOrchestrator": "distroml.external.orchestrator",
    "WorkerFenced": "distroml.errors",
    "WorkerLost": "distroml.errors",
    "communicator": "distroml.runtime.training.group.launched",
    "dataset": "distroml.external.datasets",
    "elastic": "distroml.runtime.elastic.run",
    "log": "distroml.runtime.script.telling",
    "resubmit": "distroml.client.python.resubmitting",
    "saved": "distroml.runtime.script.telling",
    "submit": "distroml.client.python.submitting",
    "sweep": "distroml.client.python.sweeps",
    "time_left": "distroml.runtime.script.deadline",
}

__all__ = [
    "BarrierTimeout",
    "CheckpointManager",
    "CollectiveBroken",
    "DatasetRegistry",
    "FrameworkAdapter",
    "Job",
    "JobFailed",
    "JobSpec",
    "StateBlob",
    "TrainState",
    "TrainingOrchestrator",
    "WorkerFenced",
    "WorkerLost",
    "__version__",
    "communicator",
    "dataset",
    "elastic",
    "log",
    "resubmit",
    "saved",
    "submit",
    "sweep",
    "time_left",
]


def __dir__() -> list[str]:
    """So that notebooks complete names which are not loaded yet."""
    return sorted({*globals(), *__all__})


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module 'distroml' has no attribute '{name}'")
    import importlib

    from distroml.lacking import advice

    try:
        return getattr(importlib.import_module(_LAZY[name]), name)
    except ModuleNotFoundError as error:
        if told := advice(error):
            raise ModuleNotFoundError(f"distroml.{name}: {told}", name=error.name) from None
        raise
