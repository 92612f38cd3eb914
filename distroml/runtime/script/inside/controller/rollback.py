"""Rollback for a framework's training that has no survivors: a sharded one, or that of a single rank."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable
from operator import itemgetter
from typing import Any, NoReturn, TypeVar

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from distroml.errors import DistroMLError
from distroml.model.jobs.evidence.sentences import GIVES_WAY
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.controller import resuming
from distroml.runtime.script.inside.controller.resuming import OwnSave, Place
from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.restore.replay.loop import ResumePoint
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.training import Training, begin, report
from distroml.runtime.script.inside.state.inventory import Inventory

T = TypeVar("T")


class Rollback:
    """The ``Recovery`` implementation that restarts all ranks from a memory snapshot.

    The ranks connect in the first call that needs all of them.
    """

    keeps_survivors = False
    _peers: Peers
    """A separate group for the broadcasts of ``decide``."""

    def __init__(self, own_save: OwnSave) -> None:
        self._own_save = own_save
        self.is_between_steps, self._is_active, self._pid = True, True, os.getpid()
        self._training: Training | None = None
        self._goal: ResumePoint | None = None
        self._state: Inventory | None = None
        self._boundary = self._decided = 0
        """The number of step boundaries passed across all restarts, and of decisions since the last one."""
        self._snapshot_boundary = 0
        self._is_steered = self._is_due = self._has_ended = False
        MEMORY.steer(torch.autograd, "backward", self._backward)
        MEMORY.note("optimizer-step", STEERS)
        register_optimizer_step_post_hook(self._updated)

    @property
    def is_active(self) -> bool:
        return self._is_active and os.getpid() == self._pid

    def fall_back(self, obstacle: Obstacle) -> None:
        if self._goal is not None and self.is_active:
            self.restart(obstacle)  # this process has skipped loading the script's checkpoint
        self._give_up(obstacle)

    def restart(self, obstacle: Obstacle) -> NoReturn:
        self._give_up(obstacle)
        raise DistroMLError(f"{obstacle}. {GIVES_WAY}")

    def leave(self, obstacle: Obstacle) -> None:
        training, self._is_active = self._training, False
        if training is not None and not (training.is_closed or training.snapshot_count):
            training.put_back()
        report(None)

    def resume_point(self) -> ResumePoint | None:
        return self._goal if self._meet() else None

    def steer(self) -> ResumePoint | None:
        goal = self.resume_point()
        self._is_steered = goal is not None
        return goal

    def step_boundary(self, step: int, state: Inventory, position: Any = None) -> None:
        if self._state is not None and (state is not self._state or self._has_ended):
            self.fall_back(NoSnapshot.SECOND_FRAMEWORK_LOOP())
        if (training := self._meet()) is None:
            return
        self.is_between_steps, self._decided = True, 0
        if self._state is None:
            self._begin(training, state, ResumePoint(step, position))
            return
        self._boundary += 1
        count, is_due, self._is_due = training.snapshot_count, self._is_due, False
        training.after(step, self._place(training, position), is_due=is_due)
        if training.snapshot_count > count:
            # The previous snapshot stays until this one has been replicated.
            decisions, oldest, self._snapshot_boundary = (
                training.notes.decisions,
                self._snapshot_boundary,
                self._boundary,
            )
            if not training.follows_failure:
                for boundary in [number for number in decisions if 0 < number < oldest]:
                    del decisions[boundary]

    def before_last_step(self) -> None:
        self._is_due |= self._training is not None and self._training.keeps_state

    def end_of_training(self) -> None:
        if self._training is not None and self._state is not None and self.is_active:
            self._has_ended = True
            self._training.end()

    def before_save(self) -> None:
        self._is_due = True

    def check_for_saves(self) -> None:
        if self._training is not None and self._state is not None and self.is_active:
            with self._training.unless_late():
                self._is_due |= self._peers.agree(log.rank().has_saved(), any)

    def weights_loaded(self) -> None:
        """Do nothing: all ranks of a restart load the same files."""

    def decide(self, value: T) -> T:
        if (training := self._meet()) is None:
            return value
        decisions = (
            [] if self._is_steered else training.notes.decisions.setdefault(self._boundary, [])
        )
        index, self._decided = min(self._decided, len(decisions)), self._decided + 1
        if index == len(decisions):
            with training.unless_late():
                decisions.append(self._peers.agree(pickle.dumps(value), itemgetter(0)))
                training.write_notes()
                self._peers.barrier()  # no rank acts on it before all nodes have it
        if index == len(decisions):
            return value
        decision: T = pickle.loads(decisions[index])
        return decision

    def _meet(self) -> Training | None:
        if self._training is None and self.is_active:
            self._training = training = begin(None)
            if training is None:
                self._is_active = False
                return None
            self._peers = training.connect("decisions")
            if (place := resuming.recover(training, self._own_save)) and training.label:
                self._snapshot_boundary = place.boundary
                self._goal = ResumePoint(training.label.step, place.position)
                training.notes.decisions.setdefault(0, place.decisions)
            self._is_active = not training.is_closed
        return self._training if self.is_active else None

    def _begin(self, training: Training, state: Inventory, here: ResumePoint) -> None:
        if self._goal not in (None, here):
            self.restart(NotResumed.OTHER_PLACE(reached=here, expected=self._goal))
        self._state, self._goal, self._is_steered = state, None, False
        self._boundary = self._snapshot_boundary or 1
        try:
            training.protect(resuming.state_of(state))
        except Exception as error:  # the script's objects may raise anything
            obstacle = NoSnapshot.NOT_COPIED(error=error)
            (self._give_up if training.label is None else self.restart)(obstacle)
            return
        training.resume(here.step, self._place(training, here.position))

    def _place(self, training: Training, position: Any) -> tuple[Any, ...]:
        return tuple(Place(self._boundary, position, training.notes.decisions.get(0, [])))

    def _give_up(self, obstacle: Obstacle) -> None:
        if self.is_active:
            self._is_active = False
            if self._training is None:
                report(obstacle)
            else:
                self._training.end()
                self._training.give_up(obstacle)

    def _backward(self, backward: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        self.is_between_steps = False
        backward(*arguments, **named)

    def _updated(self, *_: object) -> None:
        self.is_between_steps = True
