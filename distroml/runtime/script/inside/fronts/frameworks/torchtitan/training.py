"""Hooks that mark step boundaries in torchtitan, and restore a memory snapshot instead of a checkpoint."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import Any

from distroml.model.layout.obstacles import NotResized, NotWarm, Obstacle, Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import (
    Call,
    guarded,
    install_hooks,
)
from distroml.runtime.script.inside.fronts.frameworks.shared.saves import unless_discarded
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.probing import Need
from distroml.runtime.script.inside.state.loaders import witness
from distroml.runtime.script.inside.state.variables.carried import Variables

_MEETING = Need("torchtitan.distributed.utils:init_distributed")
_TRAINER = "torchtitan:Trainer"


def install() -> None:
    if not _MEETING.missing():
        install_hooks({_MEETING: _meet})


def _meet(call: Call) -> None:
    """Find the trainer on the stack of ``init_distributed``, and wrap its ``train`` method.

    With ``-m torchtitan.train``, its class is in no module that could be hooked.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and not hasattr(frame.f_locals.get("self"), "should_continue_training"):
        frame = frame.f_back
    if frame is not None:
        controller.observe_sharding("torchtitan", can_go_back=True)
        # Its loader has a stream for each rank, and refuses the state of another number.
        controller.observe_resizes(NotResized.FRONT_CANNOT_RESIZE(front="torchtitan"))
        trainer = frame.f_locals["self"]
        IN_PLACE.steer(trainer, "train", _Training(trainer).train)
    call()


class _Training:
    """The hooks for one call of torchtitan's ``train``. Each receives the function that it wraps."""

    _state: controller.Inventory

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._boundary: int | None = None
        self._why_not_back: Obstacle | None = None
        self._taken = 0
        """The number of batches of the present step."""

    def train(self, train: Callable[..., object], /, *arguments: Any, **named: Any) -> object:
        if controller.recovery.is_active:
            with guarded(_TRAINER):
                self._prepare()
        run = partial(train, *arguments, **named)
        try:  # the method begins by loading a checkpoint, which is where the snapshot comes in
            return controller.run_loop(run, lambda goal: run(), self._why_not_back)
        finally:
            controller.recovery.end_of_training()

    def _prepare(self) -> None:
        trainer = self._trainer
        if getattr(getattr(trainer, "ft_manager", None), "enabled", False):
            controller.fall_back(Unsupported.TORCHFT())
            return
        self._why_not_back = _why_not_back(trainer)
        own = {
            "trainer": controller.Accessors(trainer.state_dict, trainer.load_state_dict),
            "schedulers": trainer.lr_schedulers,
            "loader": controller.Accessors(trainer.dataloader.state_dict, self._resume_loader),
        }
        if validator := getattr(trainer, "validator", None):  # its dataset keeps a position
            loader = getattr(validator, "validation_dataloader", None)
            own["validation"] = Variables(lambda: {"validation": getattr(loader, "dataset", None)})
            IN_PLACE.steer(validator, "validate", _unless_discarded)
        self._state = controller.Inventory(trainer.model_parts, [*trainer.optimizers], own=own)
        IN_PLACE.steer(trainer.checkpointer, "load", self._load)
        IN_PLACE.steer(trainer.checkpointer, "save", self._save)
        IN_PLACE.steer(trainer, "should_continue_training", self._should_continue)
        IN_PLACE.steer(trainer, "batch_generator", self._batches)

    def _batches(
        self, generate: Callable[..., Iterator[Any]], /, *arguments: Any, **named: Any
    ) -> Iterator[Any]:
        for batch in generate(*arguments, **named):
            self._taken += 1
            if witness.current is not None:
                witness.current.fetched("the step", self._taken, batch)
            yield batch

    def _load(self, load: Callable[..., object], /, *arguments: Any, **named: Any) -> object:
        if not controller.is_resuming():
            return load(*arguments, **named)
        if (point := controller.recovery.steer()) is not None:  # a rehearsal has none yet
            self._pass_boundary(point.step)
        return True

    def _save(self, save: Callable[..., object], /, *arguments: Any, **named: Any) -> object:
        if controller.is_resuming():  # each step asks, so a rehearsal would end after its first
            return None
        with unless_discarded():
            return save(*arguments, **named)

    def _should_continue(self, should_continue: Callable[[], bool]) -> bool:
        if self._trainer.step != self._boundary:
            controller.recovery.check_for_saves()
            self._pass_boundary(self._trainer.step)
        return should_continue()

    def _pass_boundary(self, step: int) -> None:
        self._boundary, self._taken = step, 0
        controller.recovery.step_boundary(step, self._state)

    def _resume_loader(self, state: dict[str, Any]) -> None:
        self._trainer.dataloader.load_state_dict(state)
        # Create the loader's iterator now, which draws a random number, before the RNG states are restored.
        self._trainer.dataloader.state_dict()


def _why_not_back(trainer: Any) -> Obstacle | None:
    if trainer.parallel_dims.pp_enabled:
        return NotWarm.ROLLS_BACK(cause="it uses pipeline parallelism")
    if getattr(trainer.checkpointer, "enable_staging", False):
        return NotWarm.CHECKPOINT_PROCESS()
    return None


def _unless_discarded(validate: Callable[..., object], /, *arguments: Any, **named: Any) -> object:
    controller.leave_if_discarded()
    return validate(*arguments, **named)
