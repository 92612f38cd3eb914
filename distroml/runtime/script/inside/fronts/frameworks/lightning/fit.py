"""Hooks that mark step boundaries in Lightning's loop and bring a replacement process to its resume point.

A newcomer runs the normal setup, skips the sanity check, and starts the epoch of its resume point with that epoch's
hooks. To Lightning this looks like a first start, because its own resume logic repeats or drops batches and
validations. A sharded process that goes back to a snapshot resets its progress, and then does the same.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any, NamedTuple

from distroml.model.layout.obstacles import Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.lightning.checkpoints import step_of
from distroml.runtime.script.inside.fronts.frameworks.lightning.coverage import (
    sharding_of,
    why_not_back,
    why_not_trainer,
)
from distroml.runtime.script.inside.fronts.frameworks.lightning.data import Data
from distroml.runtime.script.inside.fronts.frameworks.lightning.loggers import agree_on_folders
from distroml.runtime.script.inside.fronts.frameworks.lightning.sizing import Sizing
from distroml.runtime.script.inside.fronts.frameworks.lightning.state import FitState
from distroml.runtime.script.inside.fronts.frameworks.shared.batching import Batching
from distroml.runtime.script.inside.fronts.frameworks.shared.gradients import LeftGradients
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call, Hook
from distroml.runtime.script.inside.fronts.frameworks.shared.saves import (
    held_back,
    unless_discarded,
)
from distroml.runtime.script.inside.probing import Need
from distroml.runtime.script.inside.state import resizes


class Position(NamedTuple):
    """A position in Lightning's loop. Its two epoch counters may differ after resuming from a checkpoint."""

    epochs_completed: int
    epochs_processed: int
    batch: int
    batching: Batching | None = None


def hooks(package: str) -> dict[Need, Hook]:
    fit = _Fit(package)
    trainer, loops = f"{package}.trainer:Trainer", f"{package}.loops"
    connector = f"{package}.trainer.connectors.checkpoint_connector:_CheckpointConnector"
    epoch_loop = f"{loops}.training_epoch_loop:_TrainingEpochLoop"
    return {
        Need(f"{trainer}._run", ("ckpt_path",)): fit.run,
        Need(f"{trainer}._Trainer__setup_profiler"): fit.after_meeting,
        Need(f"{connector}._restore_modules_and_callbacks"): fit.restore,
        Need(f"{package}.strategies.strategy:Strategy.setup_optimizers"): fit.set_up_optimizers,
        Need(f"{trainer}._run_sanity_check"): fit.check_sanity,
        Need(f"{loops}.fit_loop:_FitLoop.setup_data"): fit.set_up_data,
        Need(f"{loops}.evaluation_loop:_EvaluationLoop.setup_data"): fit.set_up_data,
        Need(f"{loops}.fetchers:_DataFetcher.__iter__"): fit.iterate,
        Need(f"{loops}.fit_loop:_FitLoop.run"): fit.run_epochs,
        Need(f"{loops}.fit_loop:_FitLoop.on_run_start"): fit.begin,
        Need(f"{loops}.evaluation_loop:_EvaluationLoop._evaluation_step"): fit.evaluate,
        Need(f"{loops}.fit_loop:_FitLoop.on_advance_start"): fit.begin_epoch,
        Need(f"{epoch_loop}.advance"): fit.advance,
        Need(f"{trainer}.save_checkpoint"): fit.save,
        Need(f"{loops}.fit_loop:_FitLoop.on_run_end"): fit.end,
    }


class _Fit:
    """The hooks for the script's single ``fit`` call. Each method wraps one method of Lightning."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._has_begun = self._has_gone_back = False
        self._own: FitState | None = None
        """The rank-specific state, set while ``fit`` is running with recovery enabled."""
        self._sizing: Sizing | None = None
        self._data: Data | None = None
        """The tracker of the loaders. A script may have them made before ``_own`` exists, to compute its schedule."""
        self._state: controller.Inventory | None = None
        self._fast_forwarding = ExitStack()

    def run(self, call: Call) -> None:
        trainer = call.instance
        is_fit = trainer.state.fn == "fit"
        if is_fit:
            controller.observe_framework("Lightning", partial(step_of, call["ckpt_path"]))
        is_covered = trainer.world_size > 1 or (is_fit and not controller.recovery.keeps_survivors)
        if is_fit and self._has_begun:
            controller.fall_back(Unsupported.SECOND_FIT())
        elif is_covered and (obstacle := why_not_trainer(trainer)):
            controller.fall_back(obstacle)
        elif strategy := sharding_of(trainer):
            controller.observe_sharding(strategy, can_go_back=strategy == "ModelParallelStrategy")
        self._has_begun |= is_fit
        if is_fit:
            self._sizing = Sizing(self._package, trainer)
        try:
            call()
        finally:
            if is_fit:
                self._own = self._sizing = self._data = None
                self._has_gone_back = False
                self._fast_forwarding.close()

    def after_meeting(self, call: Call) -> None:
        """Agree on the loggers' folders before the profiler setup, which is the first to use their folder."""
        if controller.recovery.is_active:
            agree_on_folders(call.instance)
        call()

    def restore(self, call: Call) -> None:
        trainer = call.instance.trainer
        if self._sizing and trainer.state.fn == "fit" and controller.recovery.is_active:
            self._data = self._data or Data(trainer)
            self._own = FitState(self._package, trainer, self._sizing, self._data)
            if controller.is_resuming():
                self._fast_forwarding.enter_context(held_back((type(trainer), "save_checkpoint")))
        call()

    def set_up_optimizers(self, call: Call) -> None:
        sizing = self._sizing if controller.recovery.is_active else None
        if sizing:
            sizing.choose()
        call()
        if sizing:
            sizing.scale_schedules()

    def check_sanity(self, call: Call) -> None:
        if controller.is_resuming():
            controller.recovery.steer()
        else:
            call()

    def run_epochs(self, call: Call) -> None:
        if self._own and controller.recovery.is_active:
            call.as_loop(partial(self._run_again, call), why_not_back(call.instance.trainer))
        else:
            call()

    def _run_again(self, call: Call, goal: controller.ResumePoint) -> None:
        """Run the epochs once more, with the progress that a new process has when they begin."""
        loop, trainer = call.instance, call.instance.trainer
        steps = loop.epoch_loop
        loop.epoch_progress.reset()
        loop._last_train_dl_reload_epoch = 0
        steps.batch_progress.reset()
        steps.automatic_optimization.optim_progress.reset()
        steps.manual_optimization.optim_step_progress.reset()
        trainer.training, trainer.should_stop, self._has_gone_back = True, False, True
        self._fast_forwarding.enter_context(held_back((type(trainer), "save_checkpoint")))
        call.repeat()

    def begin(self, call: Call) -> None:
        if not self._has_gone_back:  # the callbacks get one ``on_train_start`` in each process
            call()

    def evaluate(self, call: Call) -> None:
        if _is_between_batches(call.instance.trainer):
            controller.leave_if_discarded()
        call()

    def set_up_data(self, call: Call) -> None:
        loop, sizing = call.instance, self._sizing if controller.recovery.is_active else None
        is_training = loop is loop.trainer.fit_loop
        if sizing and is_training:
            sizing.choose()
            self._data = self._data or Data(loop.trainer)
        if sizing and self._data and loop in self._data.loops.values():
            self._data.set_up(call, loop)
        else:
            call()
        if sizing and is_training and loop._combined_loader is not None:
            sizing.note_loaders(loop._combined_loader.flattened)

    def iterate(self, call: Call) -> None:
        if self._data and controller.recovery.is_active:
            self._data.begin(call.instance)
        call()

    def begin_epoch(self, call: Call) -> None:
        if point := controller.recovery.resume_point():
            progress = call.instance.epoch_progress.current
            progress.completed, progress.processed, *_ = point.position
        call()

    def advance(self, call: Call) -> None:
        loop, trainer = call.instance, call.instance.trainer
        if self._own and (sizing := self._sizing) and controller.recovery.is_active:
            self._state = self._state or _state_of(trainer, self._own)
            if point := controller.recovery.resume_point():
                self._fast_forwarding.close()
                position = point.position._replace(batching=sizing.for_position)
                if resizes.current is not None:
                    loader = self._own.data.loaders("training")[0]
                    position = position._replace(batch=sizing.move(loader, position.batch))
                point = controller.move_goal(position)
                controller.recovery.step_boundary(point.step, self._state, point.position)
            elif _is_boundary(loop):
                epochs = trainer.fit_loop.epoch_progress.current
                batch = loop.batch_progress.current.ready
                position = Position(epochs.completed, epochs.processed, batch, sizing.for_position)
                if _is_last_step(loop):
                    controller.recovery.before_last_step()
                controller.recovery.step_boundary(loop.global_step, self._state, position)
        call()

    def save(self, call: Call) -> None:
        if self._own and sys.exc_info()[1] is None:  # one rank alone may save as it fails
            controller.recovery.before_save()
        with unless_discarded() if _is_between_batches(call.instance) else nullcontext():
            call()

    def end(self, call: Call) -> None:
        controller.recovery.end_of_training()
        call()


def _state_of(trainer: Any, own: FitState) -> controller.Inventory:
    module = trainer.lightning_module
    left = {} if module.automatic_optimization else {"gradients": LeftGradients([module])}
    return controller.Inventory(
        [module],
        trainer.optimizers,
        own={"fit": own},
        shared=left,
        wrappers=[trainer.strategy.model],
    )


def _is_between_batches(trainer: Any) -> bool:
    progress = trainer.fit_loop.epoch_loop.batch_progress.current
    return bool(progress.started == progress.processed)


def _is_last_step(loop: Any) -> bool:
    trainer = loop.trainer
    left = trainer.num_training_batches - loop.batch_progress.current.ready
    ends_epoch = left <= trainer.accumulate_grad_batches
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return bool(loop.global_step + 1 == trainer.max_steps or (ends_epoch and is_last_epoch))


def _is_boundary(loop: Any) -> bool:
    if loop.trainer.lightning_module.automatic_optimization:
        return bool(loop._accumulated_batches_reached())
    return controller.recovery.is_between_steps
