"""Support for Transformers 4.57 to 5.2, whose Trainer loop is one method with its state in locals.

A newcomer starts its epoch as the lost rank did, runs through the finished steps with no batches, and then receives
those variables. It avoids the loop's own resume logic, which loses the running loss and miscounts the steps that remain
in the epoch.
"""

from __future__ import annotations

from typing import Any

import torch

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call
from distroml.runtime.script.inside.fronts.frameworks.trainer.training import (
    CALLBACKS,
    NO_CHECKPOINT,
    OF_AN_EPOCH,
    TRAINER,
    Training,
)
from distroml.runtime.script.inside.probing import Need
from distroml.runtime.script.inside.state import resizes

_CARRIED = ("step", "tr_loss", "grad_norm", "learning_rate")
"""The local variables of the Trainer's loop that carry over from one step to the next."""


class SingleMethodTraining(Training):
    """A ``Training`` that reads the loop's local variables during callbacks. Only a replacement process writes them."""

    LOOP = Need(f"{TRAINER}._inner_training_loop", names=("model", *OF_AN_EPOCH, *_CARRIED))
    HOOKS = Training.HOOKS | {
        Need(f"{CALLBACKS}.on_epoch_begin"): "on_epoch_begin",
        # Whichever comes first: both may change the weights.
        Need(f"{TRAINER}._load_best_model"): "end",
        Need(f"{CALLBACKS}.on_train_end"): "end",
    }

    _steps_to_pass = 0

    def on_train_begin(self, call: Call) -> None:
        names = self._locals()
        self._check(names["model"], names["train_dataloader"])
        if controller.is_rehearsing():
            self._rehearse(names["model"])
        if self._goal is not None:
            self._steer()
            self._count_epochs(names)
            epoch, taken, skipped, checkpoint, _ = self._goal.position
            names["epochs_trained"] = epoch
            names["steps_trained_in_current_epoch"] = skipped
            names["resume_from_checkpoint"] = checkpoint or NO_CHECKPOINT
            self._steps_to_pass = (taken - skipped) // self.trainer.args.gradient_accumulation_steps
        call()

    def on_epoch_begin(self, call: Call) -> None:
        self._begin_epoch(self._locals())
        call()

    def get_batch_samples(self, call: Call) -> object:
        if self._steps_to_pass:
            self._steps_to_pass -= 1
            return [], None
        return super().get_batch_samples(call)

    def _make_state(self) -> controller.Inventory:
        state = super()._make_state()
        state.own = {
            **state.own,
            "loop": controller.Accessors(self._save_locals, self._load_locals),
        }
        return state

    def _save_locals(self) -> dict[str, Any]:
        names = self._locals()
        return {name: names[name] for name in _CARRIED}

    def _load_locals(self, saved: dict[str, Any]) -> None:
        names = self._locals()
        loss = saved["tr_loss"].to(names["tr_loss"].device, copy=True)
        for name, value in (saved | {"tr_loss": loss}).items():
            names[name] = value
        if resizes.current is not None:
            names["step"] = self._position.taken - 1
            self._share_tallies()

    def _running_loss(self) -> torch.Tensor:
        loss: torch.Tensor = self._locals()["tr_loss"]
        return loss
