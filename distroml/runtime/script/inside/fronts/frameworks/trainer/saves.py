"""Replay of a Trainer checkpoint, in which a replacement process writes only what the lost rank did not finish.

Rewriting the other files would cost time, expose a finished checkpoint to another failure, and bring back one that was
rotated out.
"""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.probing import Need

_WRITERS = (
    Need("transformers.trainer:Trainer._save"),
    Need("transformers.trainer:Trainer._save_optimizer_and_scheduler"),
    Need("transformers.trainer:Trainer._save_scaler"),
    Need("transformers.trainer:Trainer._save_rng_state"),
    Need("transformers.trainer_callback:TrainerState.save_to_json"),
)
_LAST_CHECKPOINT = Need("transformers.trainer_utils:get_last_checkpoint")


def needs() -> list[Need]:
    """Return the functions that ``repeating`` relies on."""
    return [*_WRITERS, _LAST_CHECKPOINT, _rotation()]


def step_of(trainer: Any, checkpoint: Any) -> int:
    """Return the step from which the Trainer would resume, given the ``resume_from_checkpoint`` of ``train``."""
    if checkpoint is True:
        checkpoint = _LAST_CHECKPOINT.find()(trainer.args.output_dir)
    if not checkpoint:
        return 0
    return int(json.loads(Path(checkpoint, "trainer_state.json").read_bytes())["global_step"])


def _rotation() -> Need:
    """Return the function that deletes old checkpoints, which was a method until Transformers 5.1."""
    method = Need("transformers.trainer:Trainer._rotate_checkpoints", ("use_mtime",))
    function = Need("transformers.trainer:rotate_checkpoints", ("use_mtime",))
    return function if method.missing() else method


@contextlib.contextmanager
def repeating(trainer: Any) -> Iterator[None]:
    """Skip the writes and deletions of a replayed ``_save_checkpoint`` that have already happened.

    The method itself must still run, for its collectives and state changes.
    """
    step, args = trainer.state.global_step, trainer.args
    folder, following = (
        Path(args.output_dir, f"checkpoint-{number}") for number in (step, step + 1)
    )
    last = "trainer_state.json" if args.should_save else f"rng_state_{args.process_index}.pth"
    is_superseded = following.exists()
    # With a limit of one, the end of training deletes all but the best. The rank that does so will do it again.
    is_dropped = (
        args.save_total_limit == 1
        and not args.should_save
        and trainer.control.should_training_stop
        and trainer.state.best_model_checkpoint is not None
        and trainer.state.best_global_step != step
    )
    is_gone = args.save_total_limit and (is_superseded or is_dropped) and not folder.exists()
    is_there = (folder / last).exists()
    rotation = _rotation()
    rotate_checkpoints, get_last_checkpoint = rotation.find(), _LAST_CHECKPOINT.find()

    def unless_finished(write: Callable[..., None]) -> Callable[..., None]:
        def guarded(*arguments: Any, **named: Any) -> None:
            if not (is_gone or (is_there and controller.is_replaying())):
                write(*arguments, **named)

        return guarded

    def rotate(*arguments: Any, **named: Any) -> None:
        if not (is_superseded and controller.is_replaying()):
            # An interrupted deletion gives the oldest checkpoint a new mtime. So order by step number, unless a higher
            # number suggests another run's checkpoints.
            is_highest = Path(get_last_checkpoint(args.output_dir) or folder) == folder
            rotate_checkpoints(*arguments, **named | {"use_mtime": not is_highest})

    with contextlib.ExitStack() as stack:
        for writer in _WRITERS:
            stack.enter_context(IN_PLACE.replaced(*writer.place(), unless_finished(writer.find())))
        stack.enter_context(IN_PLACE.replaced(*rotation.place(), rotate))
        yield
    if is_gone and args.should_save and controller.is_replaying():
        # A subclass with a _save of its own, as in Sentence Transformers, has just made it again.
        shutil.rmtree(folder, ignore_errors=True)
