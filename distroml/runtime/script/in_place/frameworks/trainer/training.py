"""One call of ``train``: where in its data each step begins, and how a newcomer gets there.

A newcomer takes the way of a Trainer that resumes, but reads no checkpoint: it begins in the lost rank's epoch, with its batch.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

import torch

from distroml.runtime.script.elastic.snapshots.randomness import Randomness
from distroml.runtime.script.in_place import steps
from distroml.runtime.script.in_place.frameworks.shared.loaders import Batches
from distroml.runtime.script.in_place.frameworks.shared.variables.carried import NotCarried
from distroml.runtime.script.in_place.frameworks.trainer import saves
from distroml.runtime.script.in_place.frameworks.trainer.history import SHARE_EVERY
from distroml.runtime.script.in_place.frameworks.trainer.state import Held

NO_CHECKPOINT = "(memory)"
"""The Trainer skips batches only if it is given a checkpoint's name."""
REPEATED_STEPS = 2
"""The most that a newcomer repeats."""


class Position(NamedTuple):
    """Where a step begins; the same on all ranks."""

    epoch: int
    taken: int = 0
    """Batches of this epoch."""
    skipped: int = 0
    """Those of them that the Trainer left out as it resumed from a checkpoint."""
    checkpoint: str | None = None
    """That checkpoint, until the Trainer has read its generators, which it does within its first step."""


class Training:
    """Its public methods stand around those of the Trainer; each gets the original first, bound to its trainer."""

    _loader: Any
    _batches: Batches
    _position: Position

    def __init__(self, trainer: Any, started_evaluations: set[str]) -> None:
        self.trainer, self._held = trainer, Held(trainer, started_evaluations)
        self._goal = steps.resume_point()
        self._repeats_until = -1 if self._goal is None else self._goal.step + REPEATED_STEPS
        self._state: steps.State | None = None
        self._lost_batches: dict[str, Any] = {}
        self._until_top = contextlib.ExitStack()
        """Puts back the arguments that were changed for steering."""

    def init_training_state(
        self, original: Callable[..., tuple[int, int]], *more: Any
    ) -> tuple[int, int]:
        """The first epoch, and the batches to skip in it."""
        first = original(*more)
        if self._goal is None:
            return first
        steps.steer()
        for name in ("eval_on_start", "ignore_data_skip"):
            self._until_top.enter_context(saves.replaced(self.trainer.args, name, False))
        return self._goal.position.epoch, self._goal.position.taken

    def run_epoch(self, original: Callable[..., None], **named: Any) -> None:
        epoch, skipped = named["epoch"], named["steps_trained_in_current_epoch"]
        self._loader, self._position = named["train_dataloader"], Position(epoch)
        self._batches = Batches.of(self._loader)
        self._batches.begin(epoch)
        if self._goal is not None:
            self._position = self._goal.position
            named["resume_from_checkpoint"] = self._position.checkpoint or NO_CHECKPOINT
        elif skipped and epoch == named["epochs_trained"]:
            self._position = Position(epoch, skipped, skipped, str(named["resume_from_checkpoint"]))
        original(**named)

    def get_resumed_dataloader(self, original: Callable[..., Any], loader: Any, _: int) -> Any:
        """The loader that the lost rank had. Its ``Batches`` skip the rest."""
        if skipped := self._position.skipped:
            self._loader = original(loader, skipped)
            self._batches = Batches(self._loader, first=skipped)
            self._batches.begin(self._position.epoch)
        return self._loader

    def load_rng_state(self, original: Callable[..., None], checkpoint: str | None) -> None:
        if checkpoint != NO_CHECKPOINT:
            original(checkpoint)

    def get_batch_samples(
        self, original: Callable[..., tuple[list[Any], Any]], batches: Iterator[Any], *more: Any
    ) -> tuple[list[Any], Any]:
        """The top of a step."""
        step, is_first = self.trainer.state.global_step, self._state is None
        if self._state is None:
            loading = steps.Accessors(self._save_batches, self._lost_batches.update)
            self._state = self._held.state(batches=loading)
        if self._goal is not None:
            batches = self._take_over(self._goal.step, self._state, batches)
        else:  # also after falling back, which ranks may do at different moments
            if is_first or step % SHARE_EVERY == 0:
                self._held.history.share()
            steps.top_of_step(step, self._state, self._position)
        samples, items = original(batches, *more)
        self._position = self._position._replace(
            taken=self._position.taken + len(samples), checkpoint=None
        )
        return samples, items

    def save_checkpoint(self, original: Callable[..., None], *more: Any, **named: Any) -> None:
        steps.compare_weights()
        repeats = self.trainer.state.global_step <= self._repeats_until
        with saves.repeating(self.trainer) if repeats else contextlib.nullcontext():
            original(*more, **named)
        torch.distributed.barrier()  # each rank writes a file, and a save is kept only when it is whole

    def finalize_training(self, original: Callable[..., Any], *more: Any) -> Any:
        steps.end_of_training()
        output = original(*more)
        steps.repeat_weights()  # the best checkpoint may be gone by now, which is only a warning
        return output

    def _save_batches(self) -> dict[str, Any]:
        return self._batches.state_dict()

    def _take_over(self, step: int, state: steps.State, batches: Iterator[Any]) -> Iterator[Any]:
        """Restore the lost rank's state, and enter its epoch. Accelerate's iterator does nothing before its first ``next``."""
        self._until_top.close()
        steps.top_of_step(step, state, self._position)
        self._goal = None
        self._held.history.restore()
        skip = self._position.taken - self._position.skipped
        self._batches.resume(self._lost_batches, skip)
        with contextlib.ExitStack() as stack:
            if (
                skip
            ):  # a broadcast and random numbers begin an epoch, and the lost rank is past them
                stack.enter_context(saves.replaced(self._loader, "rng_types", None))
                stack.enter_context(Randomness({}).preserved())
            try:
                first = list(islice(batches, 1))
            except NotCarried as error:  # from a loading process, it comes after a traceback
                steps.restart(str(error).strip().rpartition("NotCarried: ")[2])
        if self._batches.differs_from(self._lost_batches):
            steps.restart("the sampler gives a new process another order of samples")
        return chain(first, batches)
