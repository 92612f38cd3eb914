"""The training of a generation in which no process has restarted.

Whatever goes wrong here may be due to what the processes did before. It therefore never counts against the snapshot: all
ranks restart from that same snapshot, which stays until the first step has been checked.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from distroml.model.layout.checks import Check, Fallback, fallback_after
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside import log, rehearsal
from distroml.runtime.script.inside.injected.hooks.imports import without_collections
from distroml.runtime.script.inside.restore.rollback.plans import RankInfo
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.restore.rollback.warm.first_step import FirstStep
from distroml.runtime.script.inside.state import sleep


def restart(obstacle: Obstacle) -> NoReturn:
    """End this process, so that all ranks restart from the snapshot."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the script may have replaced or closed it
            stream.flush()
    rehearsal.refuse(obstacle)


class Rejoined(Training):
    """A ``Training`` that can only resume from the memory snapshot."""

    def __init__(self, directory: Path, rank_info: RankInfo, every: int | None) -> None:
        super().__init__(directory, rank_info, every)
        self.is_checked = fallback_after(Check.FIRST_STEP, is_warm=True) is Fallback.NONE
        """Whether no difference in the first step can make the ranks restart any more."""
        self._first_step: FirstStep | None = None
        self._has_resumed = False

    def recover(self, first: int = 0, last: int = log.LAST_STEP) -> None:
        label, _ = self._snapshots.recover(checks_trained=False)
        known = self._known_notes(label)
        if label is None or not first <= label.step <= last:
            restart(NotWarm.NO_WHOLE_SNAPSHOT())
        if known.is_outdated or known.attempts:
            restart(NotWarm.SAVE_MAY_BE_BETTER(step=label.step))
        self.label, self.notes.suspect, self.notes.resumed_step = label, known.suspect, label.step
        self.notes.decisions = known.decisions
        if self._keeping is not None:
            self._announce_start(self._keeping)
        self._recover_checks(known)
        self._find_edit(label.step)
        if self._review.edit is not None:
            restart(NotWarm.SCRIPT_EDITED())
        # The way to the snapshot has collectives too, as when an epoch begins or a loader is made.
        self._first_step = self._first_step or FirstStep(self._differs)

    def resume(self, step: int, position: object = None) -> int:
        # Loading makes many short-lived objects, for which the collector would walk all imports.
        with without_collections():
            step = super().resume(step, position)
        if obstacle := sleep.why_not_restored(self._state.optimizers):
            restart(obstacle)
        self._has_resumed = True
        return step

    def after(self, completed: int, position: object = None, *, is_due: bool = False) -> None:
        self._check(completed)
        super().after(completed, position, is_due=is_due)

    def between_steps(self, position: object, *, is_due: bool = False) -> None:
        if self.is_checked:
            super().between_steps(position, is_due=is_due)

    def count(self, completed: int) -> None:
        if completed > self._step:
            self._check(completed)
        if self.is_checked:
            super().count(completed)

    def end(self) -> None:
        if self._first_step is not None:
            self._first_step.close()
        super().end()

    def drop(self, obstacle: Obstacle) -> None:
        restart(obstacle)

    def give_up(self, obstacle: Obstacle | None) -> None:
        if not self._has_resumed:
            restart(obstacle or NotWarm.LOOP_GIVEN_UP())
        super().give_up(obstacle)

    def refuse_if_edited(self, problem: str) -> None:
        if not self._has_resumed:
            restart(NotWarm.PLACE_NOT_REACHED(problem=problem))

    def _load_failed(self, rank: int, problem: str) -> NoReturn:
        restart(NotWarm.NOT_LOADED(rank=rank, problem=problem))

    def _secure(self, position: object) -> None:
        if self._snapshots.has_moved:
            super()._secure(position)
        elif self._files:
            self._files.capture()  # a restart must undo the coming step too

    def _check(self, completed: int) -> None:
        if self.is_checked or self._first_step is None or not self._has_resumed:
            return
        self.verifier.end_step(completed, self._state)
        if difference := self._first_step.end(self.agree):
            self._differs(difference)
        if difference := self.verifier.settle():
            restart(NotWarm.STEP_DIFFERS(difference=difference))
        self.is_checked = True

    def _differs(self, difference: str) -> NoReturn:
        rehearsal.refuse(NotWarm.COLLECTIVES_DIFFER(difference=difference))
