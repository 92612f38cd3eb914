"""Stands in for a job's entrypoint, of any framework, and makes one of its ranks err. Only workers import it; see ``faults``."""

from __future__ import annotations

import json
import math
import os
import pkgutil
import signal
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from distroml.runtime.training.frameworks.arrays.model import ArrayModel
from distroml.runtime.training.health.shard_results import Recorder, RecordingCheck
from distroml.runtime.training.health.trials import places_in, trial
from distroml.runtime.training.loop.training import Training
from distroml.runtime.worker import membership

_told = json.loads(os.environ["FAULTY"])
_directory = Path(_told["directory"])
_batches, _linear, _loss_with = Training.read_batches, functional.linear, ArrayModel.loss_with
_due: list[dict[str, Any]] = []


def _reading(training: Training, ranks: Any) -> Any:
    step, rank = training.state.step + 1, training.dist.rank
    _due[:] = [one for one in _told["faults"] if rank == one["rank"] and step in one["steps"]]
    if step - 1 not in training.skips:
        _due[:] = [one for one in _due if not one["after_skip"]]
    return _batches(training, ranks)


def _striking(*, is_backward: bool) -> str:
    for fault in _due:
        if fault["is_backward"] == is_backward:
            record = _directory / f"struck-{_told['faults'].index(fault)}"
            if fault["is_lasting"] or not record.exists():
                record.touch()
                return str(fault["does"])
    return ""


def _spoiled(values: Tensor, does: str) -> Tensor:
    if does == "sleep":
        time.sleep(_told["sleep_s"])
    elif does == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    elif does == "nan":
        return values * math.nan
    elif does == "flip":
        return values * 2  # the lowest bit of the exponent
    return values


def _faulty_linear(*arguments: Any, **options: Any) -> Tensor:
    outputs = _linear(*arguments, **options)
    if not _due or not outputs.requires_grad:
        return outputs
    outputs.register_hook(lambda gradient: _spoiled(gradient, _striking(is_backward=True)))
    return _spoiled(outputs, _striking(is_backward=False))


def _faulty_gradients(model: ArrayModel, found: Any) -> Tensor:
    if does := _striking(is_backward=False):
        wrong = {
            name: _spoiled(torch.tensor(one), does).numpy()
            for name, one in found.of_trained.items()
        }
        found = replace(found, of_trained=wrong)
    return _loss_with(model, found)


class Trying(RecordingCheck):
    """Makes a trial before each step, and writes down how it compares with the step."""

    def before_step(self, shards: Any) -> None:
        self.tried = trial(self.context, shards, places_in(self.context))
        self.recorder: Recorder | None = Recorder(self.context)

    def before_update(self, totals: Any) -> None:
        recorder, self.recorder = self.recorder, None
        if recorder is None:  # a further dist.backward
            return
        for there, home in zip(self.tried, recorder.results(totals), strict=True):
            is_alike = repr((there.loss, there.gradients)) == repr((home.loss, home.gradients))
            line = {
                "step": self.context.run.state.step + 1,
                "tried": there.work,
                "home": home.work,
                "norm": home.norm,
                "culprit": None if is_alike else there.culprit(home),
            }
            if self.context.group.rank == 0:
                with open(_directory / "trials", "a") as file:
                    print(json.dumps(line), file=file)

    def close(self) -> None:
        if getattr(self, "recorder", None):
            self.recorder.close()


Training.read_batches = _reading  # type: ignore[assignment, method-assign]
functional.linear = _faulty_linear
ArrayModel.loss_with = _faulty_gradients  # type: ignore[assignment, method-assign]
if _told["only_trials"]:
    membership.checks_of = lambda context: [Trying(context)]
Adapter = pkgutil.resolve_name(_told["entrypoint"])
