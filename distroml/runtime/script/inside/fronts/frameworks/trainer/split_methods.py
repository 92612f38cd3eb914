"""Support for Transformers 5.3 and later, whose Trainer has a method for each part of its loop.

A newcomer follows the Trainer's resume path without reading a checkpoint, and starts at the lost rank's epoch and
batch.
"""

from __future__ import annotations

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call
from distroml.runtime.script.inside.fronts.frameworks.trainer.training import (
    NO_CHECKPOINT,
    OF_AN_EPOCH,
    TRAINER,
    Training,
)
from distroml.runtime.script.inside.probing import Need

_BEGINNING = ("epochs_trained", "steps_trained_in_current_epoch")
"""The variables in which the loop keeps the results of ``_init_training_state``."""


class SplitMethodsTraining(Training):
    """A ``Training`` that positions a replacement process by changing the arguments and results of the loop's methods."""

    LOOP = Need(f"{TRAINER}._inner_training_loop")
    HOOKS = Training.HOOKS | {
        Need(f"{TRAINER}._init_training_state"): "init_training_state",
        Need(f"{TRAINER}._prepare_for_training"): "prepare_for_training",
        Need(f"{TRAINER}._run_epoch", OF_AN_EPOCH): "run_epoch",
        Need(f"{TRAINER}._finalize_training"): "end",
    }

    def init_training_state(self, call: Call) -> None:
        """Override the first epoch and the number of batches to skip for a replacement process."""
        _epoch, _skipped = call()  # detect a changed return type now, not in a recovery
        if self._goal is not None:
            self._steer()
            call.result = self._goal.position.epoch, self._goal.position.taken

    def prepare_for_training(self, call: Call) -> None:
        model, loader, *_ = call()
        self._check(model, loader)

    def on_train_begin(self, call: Call) -> None:
        """Rehearse, and then set the results of ``init_training_state``, which a rehearsal does not know in time."""
        if controller.is_rehearsing():
            names = self._locals()
            if not names.keys() >= {*_BEGINNING}:
                raise LookupError(f"the Trainer's loop lacks {' or '.join(_BEGINNING)}")
            position = self._rehearse(names["model"]).position
            self._steer()
            for name, value in zip(_BEGINNING, (position.epoch, position.taken), strict=True):
                names[name] = value
        call()

    def run_epoch(self, call: Call) -> None:
        self._begin_epoch({name: call[name] for name in OF_AN_EPOCH})
        try:
            if self._goal is None:
                call()
            else:
                call(resume_from_checkpoint=self._position.checkpoint or NO_CHECKPOINT)
        finally:  # releasing the iterator stops the loader's workers
            self._epoch = None
