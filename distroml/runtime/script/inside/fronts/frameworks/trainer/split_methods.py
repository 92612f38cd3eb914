"""Support for Transformers 5.3 and later, whose Trainer has a method for each part of its loop.

A newcomer follows the Trainer's resume path without reading a checkpoint, and starts at the lost rank's epoch and
batch. A sharded process that goes back to a snapshot does the same from within ``_run_epoch``.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call
from distroml.runtime.script.inside.fronts.frameworks.trainer import coverage
from distroml.runtime.script.inside.fronts.frameworks.trainer.training import (
    CALLBACKS,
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
        Need(f"{CALLBACKS}.on_prediction_step"): "on_prediction_step",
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
        elif self._goal is None and controller.is_resuming():  # it rehearses the loop itself
            self._steer()
        if self._goal is not None:
            self._count_epochs(self._locals())
        call()

    def on_prediction_step(self, call: Call) -> None:
        controller.leave_if_discarded()
        call()

    def run_epoch(self, call: Call) -> None:
        active = self.trainer.accelerator.gradient_state.dataloader_references
        again = partial(self._run_again, call, active)
        try:
            call.as_loop(again, coverage.why_not_back(self.trainer), **self._enter_epoch(call))
        finally:  # releasing the iterator stops the loader's workers
            self._epoch = None

    def _enter_epoch(self, call: Call, **changed: Any) -> dict[str, Any]:
        """Note the start of an epoch, and return the arguments of ``_run_epoch`` that differ from those of ``call``."""
        self._begin_epoch({name: call[name] for name in OF_AN_EPOCH} | changed)
        if self._goal is None:
            return changed
        return changed | {
            "resume_from_checkpoint": self._position.checkpoint or NO_CHECKPOINT,
            "steps_trained_in_current_epoch": self._position.taken,
        }

    def _run_again(self, call: Call, active: list[Any], goal: controller.ResumePoint) -> None:
        """Run the epochs from that of ``goal`` to the last, since the Trainer's own ``for`` statement cannot go back.

        Args:
            active: the loaders that Accelerate counts as being in a pass when an epoch begins.
        """
        trainer, self._goal, self._epoch = self.trainer, goal, None
        trainer.accelerator.gradient_state.dataloader_references = active
        self._steer()
        self._count_epochs()
        beginning = dict(zip(_BEGINNING, (goal.position.epoch, goal.position.taken), strict=True))
        for epoch in range(goal.position.epoch, trainer.state.num_train_epochs):
            trainer.control = trainer.callback_handler.on_epoch_begin(
                trainer.args, trainer.state, trainer.control
            )
            call.repeat(**self._enter_epoch(call, epoch=epoch, **beginning))
            self._epoch = None
            if trainer.control.should_training_stop:
                break
        trainer.control.should_training_stop = True
