"""Tracking of one ``Trainer.train`` call: each step's data position, and how a replacement process reaches it.

The Trainer's loop has had two forms. This module has the common code; ``single_method`` and ``split_methods`` have the
rest.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import torch

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.batching import Batching
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call
from distroml.runtime.script.inside.fronts.frameworks.shared.resizing import Move
from distroml.runtime.script.inside.fronts.frameworks.shared.saves import unless_discarded
from distroml.runtime.script.inside.fronts.frameworks.trainer import coverage, dry_steps, saves
from distroml.runtime.script.inside.fronts.frameworks.trainer.history import SHARE_EVERY
from distroml.runtime.script.inside.fronts.frameworks.trainer.sizing import NAMES, Sizing
from distroml.runtime.script.inside.fronts.frameworks.trainer.state import TrainerRankState
from distroml.runtime.script.inside.injected import callers
from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.probing import Need
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.edits import edit
from distroml.runtime.script.inside.state.loaders.batches import Batches
from distroml.runtime.script.inside.state.loaders.persistent import PersistentLoaders
from distroml.runtime.script.inside.state.loaders.prepared import PreparedEpoch
from distroml.runtime.script.inside.state.variables.carried import NotCarried
from distroml.runtime.script.inside.state.variables.frames import Locals

TRAINER = "transformers.trainer:Trainer"
CALLBACKS = "transformers.trainer_callback:CallbackHandler"
OF_AN_EPOCH = (
    "epoch",
    "epochs_trained",
    "steps_trained_in_current_epoch",
    "resume_from_checkpoint",
    "train_dataloader",
)
"""The Trainer's variables that tell where an epoch begins."""
NO_CHECKPOINT = "(memory)"
"""A dummy checkpoint name. The Trainer skips batches only if it is given one."""
REPEATED_STEPS = 2
"""The maximum number of steps that a replacement process replays."""


class Position(NamedTuple):
    """The data position at the start of a step, identical on all ranks."""

    epoch: int
    taken: int = 0
    """The number of batches consumed in this epoch, including skipped ones."""
    skipped: int = 0
    """The number of batches that the Trainer skipped when it resumed from a checkpoint."""
    checkpoint: str | None = None
    """The checkpoint being resumed, until the Trainer has read its RNG states during the first step."""
    batching: Batching | None = None


class Training:
    """The base class for the hooks that track one Trainer's loop and mark its step boundaries."""

    LOOP: ClassVar[Need]
    """The method that runs the loop."""
    HOOKS: ClassVar[dict[Need, str]] = {
        Need("transformers.trainer:skip_first_batches", ("dataloader", "num_batches")): "skip",
        Need(f"{CALLBACKS}.on_train_begin"): "on_train_begin",
        Need(f"{TRAINER}._load_rng_state", ("checkpoint",)): "load_rng_state",
        Need(f"{TRAINER}.get_batch_samples", ("epoch_iterator",)): "get_batch_samples",
        Need(f"{TRAINER}._save_checkpoint"): "save_checkpoint",
    }
    """The functions that the loop calls, each with the method here that is its hook."""

    _loader: Any
    _batches: Batches
    """A strong reference that keeps the loader tracked between epochs."""
    _position: Position

    def __init__(self, trainer: Any, persistent: PersistentLoaders) -> None:
        self.trainer, self._persistent = trainer, persistent
        self.is_covered = True
        self._held = TrainerRankState(
            trainer, controller.Accessors(self._save_loaders, self._load_loaders), self._fit_state
        )
        self._goal = None if controller.is_rehearsing() else controller.recovery.resume_point()
        self.sizing = Sizing(trainer, self._held.overrides)
        controller.observe_tallies(self._tallies)
        self._repeats_until = -1
        self._state: controller.Inventory | None = None
        self._epoch: PreparedEpoch | None = None
        self._until_boundary = contextlib.ExitStack()
        """The stack that restores the arguments overridden while a replacement process skips to its resume point."""

    def owns(self, instance: object) -> bool:
        """Return whether ``instance`` is this trainer or its callback handler. A callback may run another Trainer."""
        return instance is self.trainer or instance is self.trainer.callback_handler

    def skip(self, call: Call) -> object:
        """Wrap ``skip_first_batches`` so that a replacement process gets the same loader as the lost rank.

        The loader is advanced to its batch later, at the step boundary.
        """
        if self._goal is None:
            self._loader = call()
        elif skipped := self._position.skipped:
            self._loader = call(num_batches=skipped)
        return self._loader

    def load_rng_state(self, call: Call) -> None:
        if call["checkpoint"] != NO_CHECKPOINT:
            call()

    def get_batch_samples(self, call: Call) -> object:
        """Mark a step boundary, then fetch and count the step's batches."""
        step, is_first = self.trainer.state.global_step, self._state is None
        self._state = self._state or self._make_state()
        if self._epoch is None:
            self._epoch = PreparedEpoch(self._loader, call["epoch_iterator"])
            self._batches = self._epoch.batches
        if self._goal is not None:
            self._until_boundary.close()
            controller.recovery.step_boundary(self._goal.step, self._state, self._position)
            self._repeats_until, self._goal = self._goal.step + REPEATED_STEPS, None
            self._held.history.restore()
            self._position = self._position._replace(batching=self.sizing.batching)
        # The Trainer keeps polling an exhausted stream, once for each step of the run.
        elif not self._epoch.has_ended:
            if is_first or step % SHARE_EVERY == 0:
                self._held.history.share()
            if step + 1 == self.trainer.state.max_steps:
                controller.recovery.before_last_step()
            controller.recovery.step_boundary(step, self._state, self._position)
        samples, item_count, *_ = call()
        dry_steps.record(samples, item_count)
        self._position = self._position._replace(
            taken=self._position.taken + len(samples), checkpoint=None
        )
        return call.result

    def save_checkpoint(self, call: Call) -> None:
        controller.recovery.before_save()
        repeats = self.trainer.state.global_step <= self._repeats_until
        repeating = saves.repeating(self.trainer) if repeats else contextlib.nullcontext()
        with unless_discarded(), repeating:
            call()
        if torch.distributed.is_initialized():
            torch.distributed.barrier()  # each rank writes a file, and a save is kept only when it is whole

    def end(self, call: Call) -> None:
        self._epoch = None
        controller.recovery.end_of_training()
        call()

    def _check(self, model: torch.nn.Module, loader: object) -> None:
        """Disable recovery in place unless the prepared model, optimizer and loader are supported."""
        optimizer = self.trainer.optimizer
        alone = coverage.why_not_wrapped(model) if controller.recovery.keeps_survivors else None
        if obstacle := alone or coverage.why_not_prepared(optimizer, loader):
            controller.fall_back(obstacle)
            self.is_covered = False
        else:
            self.sizing.adopt(loader)
            self._move_goal(loader)

    def _move_goal(self, loader: object) -> None:
        """Find the snapshot's place among the batches of this start."""
        if self._goal is None:
            return
        sizing = self.sizing
        position = self._goal.position._replace(batching=sizing.batching)
        if (resize := resizes.current) is not None:
            move = Move(loader, sizing.length, (sizing.earlier, sizing.batching), NAMES)
            taken = move.from_batch(position.taken)
            # Before its first batch, a loader has no place of its own, and the Trainer must skip for it.
            skipped = taken * (position.taken == position.skipped)
            position = Position(position.epoch, taken, skipped, None, sizing.batching)
            resize.taken = taken - skipped
        self._goal = controller.move_goal(position)

    def _count_epochs(self, names: Locals | None = None) -> None:
        """Give the loop the epochs that it needs from the goal on, if earlier ones had another number of steps."""
        if (goal := self._goal) and (extent := self.sizing.extent(goal.step, *goal.position[:2])):
            self.trainer.state.num_train_epochs = extent.epochs
            if names is not None:
                names["num_train_epochs"] = extent.epochs

    def _fit_state(self) -> None:
        """Make the restored ``TrainerState`` describe this start's batches, if the ranks have ever changed."""
        if edit.current is None or self._goal is None or not self.sizing.batching.is_resized:
            return
        self._share_tallies()
        state = self.trainer.state
        state.train_batch_size = self.trainer.args.train_batch_size
        if extent := self.sizing.extent(self._goal.step, *self._position[:2]):
            state.max_steps, state.num_train_epochs = extent

    def _running_loss(self) -> torch.Tensor | None:
        """Return this rank's sum of the losses since the last log, which has the mean of all ranks'."""
        return getattr(self.trainer, "_tr_loss", None)

    def _tallies(self) -> tuple[float, ...]:
        loss = self._running_loss()
        return () if loss is None else (float(loss), float(self.trainer.current_flos))

    def _share_tallies(self) -> None:
        """Spread what the old ranks had added up over the new ones, so that the next log has all of it."""
        resize, loss = resizes.current, self._running_loss()
        if resize is not None and loss is not None and (sums := controller.old_sums()):
            loss.fill_(sums[0] / resize.old_ranks)
            self.trainer.current_flos = sums[1] / resize.new_ranks

    def _changes_accumulation(self) -> bool:
        """Return whether steps would begin at other batches than in the snapshot, without a resize that sees to it."""
        earlier, now = self.sizing.earlier, self.sizing.batching
        if resizes.current is not None:
            return False
        if earlier is not None and (earlier.is_adjusted or now.is_adjusted):
            return earlier.used.accumulation != now.used.accumulation
        return edit.holds_new("gradient_accumulation_steps")

    def _rehearse(self, model: torch.nn.Module) -> controller.ResumePoint:
        """Run the dry steps, and wait for the resume point. No callback has begun, so none has contacted its service."""
        with self._held.rehearsing():
            dry_steps.run(self.trainer, model)
        self._goal = controller.recovery.resume_point()
        assert self._goal is not None
        return self._goal

    def _steer(self) -> None:
        controller.recovery.steer()
        for name in ("eval_on_start", "ignore_data_skip"):
            self._until_boundary.enter_context(replaced(self.trainer.args, name, False))

    def _begin_epoch(self, names: Mapping[str, Any]) -> None:
        epoch, skipped = names["epoch"], names["steps_trained_in_current_epoch"]
        self._loader, self._epoch = names["train_dataloader"], None
        self._position = Position(epoch, batching=self.sizing.batching)
        if self._goal is not None:
            self._position = self._goal.position
        elif skipped and epoch == names["epochs_trained"]:
            self._position = self._position._replace(
                taken=skipped, skipped=skipped, checkpoint=str(names["resume_from_checkpoint"])
            )

    def _make_state(self) -> controller.Inventory:
        return self._held.state()

    def _locals(self) -> Locals:
        code = inspect.unwrap(self.LOOP.find()).__code__
        for frame in callers.frames():
            if frame.f_code is code:
                return Locals(frame)
        raise LookupError("it was called from outside the Trainer's loop")

    def _save_loaders(self) -> dict[str, Any]:
        assert self._epoch is not None
        others = self._persistent.state_dict(but=[self._batches])
        return {"training": self._epoch.state_dict(), "others": others}

    def _load_loaders(self, saved: dict[str, Any]) -> None:
        assert self._epoch is not None
        if self._changes_accumulation():
            raise NotCarried(NotResumed.ACCUMULATION_CHANGED())
        if edit.current is not None:
            taken, count = self._position.taken, self.sizing.length or 0
            if taken >= count > 0:  # the Trainer would take that for the end of its training
                raise DistroMLError(f"it is at batch {taken} of an epoch that now has only {count}")
        self._persistent.load_state_dict(saved["others"])
        self._epoch.load_state_dict(saved["training"], controller.as_on_first_rank)
