"""An adapter for a registered dataset of any format, which writes down each sample that it learns from.

Its job says in ``$SIGNS`` where that goes. ``$DIES_AT`` and ``$HANGS_AT`` are steps at which rank 1 does so, once. With
``$PACE_S`` its steps are slow until the file ``hurry`` is there.
"""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import distroml
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec
from tests.runtime.datasets.samples import number_of, record


class Recording(FrameworkAdapter):
    def build_model(self, spec: JobSpec) -> nn.Module:
        return nn.Linear(4, 2)

    def collate(self, samples: list[Any]) -> Any:
        records = [record(number_of(sample)) for sample in samples]
        return [torch.tensor([one[name] for one in records]) for name in ("x", "label", "number")]

    def train_step(self, state: Any, batch: Any, dist: Dist) -> Any:
        signs = Path(os.environ["SIGNS"])
        if dist.rank == 1 and _is_due("DIES_AT", dist.step, signs):
            os.kill(os.getpid(), signal.SIGKILL)
        if dist.rank == 1 and _is_due("HANGS_AT", dist.step, signs):
            threading.Event().wait()
        if not (signs / "hurry").exists():
            time.sleep(float(os.environ.get("PACE_S", 0)))
        numbers = batch[2].tolist() if dist.samples else []
        with (signs / "record").open("a") as file:
            file.write(json.dumps([dist.step, dist.shard, numbers]) + "\n")
        return super().train_step(state, batch, dist)


class Opening(FrameworkAdapter):
    """Opens its datasets itself."""

    def build_model(self, spec: JobSpec) -> nn.Module:
        return nn.Linear(4, 2)

    def build_dataset(self, spec: JobSpec) -> Any:
        return distroml.dataset("near")

    def build_holdout(self, spec: JobSpec) -> Any:
        return distroml.dataset("far")


class Loading(Recording):
    """Reads the job's dataset in the process of a loader."""

    def build_dataloader(self, spec: JobSpec, shard: int, shards: int) -> Any:
        size = spec.hyperparameters.batch_size
        return DataLoader(distroml.dataset(), size, collate_fn=self.collate, num_workers=1)


def as_pair(sample: dict[str, Any]) -> tuple[list[float], int]:
    return sample["x"], sample["label"]


def _is_due(variable: str, step: int, signs: Path) -> bool:
    is_due = os.environ.get(variable) == str(step) and not (signs / variable).exists()
    if is_due:
        (signs / variable).touch()
    return is_due
