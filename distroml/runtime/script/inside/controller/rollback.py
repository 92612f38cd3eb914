"""Rollback for a framework's training in which no survivor has the whole state: a sharded one, or that of a single rank."""

from __future__ import annotations

import os
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from operator import itemgetter
from typing import Any, NoReturn, TypeVar

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from distroml.errors import DistroMLError
from distroml.model.jobs.evidence.sentences import GIVES_WAY
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, NotWarm, Obstacle
from distroml.runtime.script.inside import log, rehearsal
from distroml.runtime.script.inside.controller import going_back, resuming
from distroml.runtime.script.inside.controller.going_back import FrameworkObjects, StepDiscarded
from distroml.runtime.script.inside.controller.resuming import OwnSave
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.recorded import replay_if_rehearsing
from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.restore.replay.loop import ResumePoint
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.training import Training, begin, report
from distroml.runtime.script.inside.restore.rollback.warm import hooks
from distroml.runtime.script.inside.restore.rollback.warm import loop as warm
from distroml.runtime.script.inside.restore.rollback.warm.loop import WarmLoop
from distroml.runtime.script.inside.restore.rollback.warm.rejoined import Rejoined
from distroml.runtime.script.inside.state.inventory import Inventory

T = TypeVar("T")


class Rollback:
    """The ``Recovery`` implementation that takes all ranks back to a memory snapshot.

    The ranks connect in the first call that needs all of them. Their processes can stay if the front uses ``run_loop``.

    Args:
        why_restart: why they cannot if it does not, or has not announced that before the process groups were made.
    """

    keeps_survivors = False
    _peers: Peers
    """A separate group for the broadcasts of ``decide``."""
    _objects: FrameworkObjects

    def __init__(self, own_save: OwnSave, why_restart: Obstacle) -> None:
        self._own_save, self._why_restart = own_save, why_restart
        self._why_not_back: Obstacle | None = why_restart
        self._loop: WarmLoop | None = None
        self._rehearsed_steps = self._resumed_step = 0
        self._has_updated = False
        self.is_between_steps, self._is_active, self._pid = True, True, os.getpid()
        self._training: Training | None = None
        self._goal: ResumePoint | None = None
        self._state: Inventory | None = None
        self._boundary = self._decided = 0
        """The number of step boundaries passed across all restarts, and of decisions since the last one."""
        self._snapshot_boundary = 0
        self._is_steered = self._is_due = self._has_ended = self._is_in_loop = False
        MEMORY.steer(torch.autograd, "backward", self._backward)
        MEMORY.note("optimizer-step", STEERS)
        register_optimizer_step_post_hook(self._updated)

    @property
    def training(self) -> Training | None:
        return self._training

    @property
    def is_active(self) -> bool:
        return self._is_active and os.getpid() == self._pid

    @property
    def is_rehearsing(self) -> bool:
        """Whether this is a standby process that runs the framework's setup and first steps before any rank is lost."""
        is_expected = hooks.is_loop_expected and self.is_active
        return is_expected and rehearsal.is_rehearsing() and replay_if_rehearsing() is not None

    @property
    def _is_dry(self) -> bool:
        return self._loop is not None and self._loop.is_dry and self.is_active

    def expect_loop(self) -> None:
        """Make the process groups detachable, unless they exist already."""
        if not torch.distributed.is_initialized():
            hooks.is_loop_expected = True
        elif not hooks.is_loop_expected:
            self._why_restart = NotWarm.EARLY_GROUP()

    def run_loop(
        self, first: Callable[[], T], again: Callable[[ResumePoint], T], obstacle: Obstacle | None
    ) -> T:
        """Implement ``controller.run_loop``."""
        self._why_not_back = obstacle or (None if hooks.is_loop_expected else self._why_restart)
        goal, self._is_in_loop = None, True
        try:
            while True:
                with suppress(StepDiscarded):
                    result = first() if goal is None else again(goal)
                    if not self._is_dry:
                        return result
                goal = self._rejoin()
        finally:
            self._is_in_loop = False

    def leave_if_discarded(self) -> None:
        """Implement ``controller.leave_if_discarded``."""
        if self._is_dry and self.is_between_steps and self._is_in_loop:
            raise StepDiscarded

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

    def move_goal(self, position: Any) -> None:
        """Implement ``controller.move_goal``."""
        if self._goal is not None:
            self._goal = self._goal._replace(position=position)

    def steer(self) -> ResumePoint | None:
        goal = self.resume_point()
        self._is_steered = goal is not None or self.is_rehearsing
        if self.is_rehearsing:  # it now skips parts of the recorded setup
            link.recording.begin_steps()
        return goal

    def step_boundary(self, step: int, state: Inventory, position: Any = None) -> None:
        if self._state is not None and (state is not self._state or self._has_ended):
            self.fall_back(NoSnapshot.SECOND_FRAMEWORK_LOOP())
        self.is_between_steps, self._decided = True, 0
        if self.is_rehearsing:
            self._rehearse(state)
        elif (training := self._meet()) is None:
            return
        elif self._state is None or self._goal is not None:
            self._begin(training, state, ResumePoint(step, position))
        else:
            self.leave_if_discarded()
            self._pass(training, step, position)
            if self._loop is not None:
                self._loop.stepped()
            self.leave_if_discarded()

    def before_last_step(self) -> None:
        self._is_due |= self._training is not None and self._training.keeps_state

    def end_of_training(self) -> None:
        if self._state is not None and self.is_active:
            self.leave_if_discarded()
            self._has_ended = True
            if self._has_updated and sys.exc_info()[1] is None:
                self._check_only_step()
            if (running := self._loop or self._training) is not None:
                running.end()

    def before_save(self) -> None:
        self._is_due = True

    def check_for_saves(self) -> None:
        if self._training and self._state is not None and self.is_active and not self._is_dry:
            with self._training.unless_late():
                self._is_due |= self._peers.agree(log.rank().has_saved(), any)

    def weights_loaded(self) -> None:
        """Do nothing: all ranks of a restart load the same files."""

    def decide(self, value: T) -> T:
        if self.is_rehearsing and self._state is None and not self._is_steered:
            return self._recorded_decision(value)
        if self._is_dry or (training := self._meet()) is None:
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

    def _recorded_decision(self, value: T) -> T:
        recorded = replay_if_rehearsing()
        assert recorded is not None
        index, self._decided = self._decided, self._decided + 1
        return next(map(pickle.loads, recorded.decisions[index:]), value)

    def _meet(self) -> Training | None:
        if self._training is None and self.is_active and not self.is_rehearsing:
            if (training := begin(None)) is None:
                self._is_active = False
                return None
            self._select_snapshot(training)
        return self._training if self.is_active else None

    def _select_snapshot(self, training: Training) -> None:
        self._training, self._peers = training, training.connect("decisions")
        if (place := resuming.recover(training, self._own_save)) and training.label:
            self._snapshot_boundary = place.boundary
            self._goal = ResumePoint(training.label.step, place.position)
            training.notes.decisions.setdefault(0, place.decisions)
        self._is_active = not training.is_closed

    def _rejoin(self) -> ResumePoint:
        """Wait for the next generation outside of the framework's loop, and return where it resumes."""
        assert self._loop is not None
        self._select_snapshot(self._loop.rejoin(self._rehearsed_steps))
        assert self._goal is not None  # without a snapshot, all ranks have restarted
        self._is_steered, self._is_due, self.is_between_steps = True, False, True
        return self._goal

    def _rehearse(self, state: Inventory) -> None:
        if self._loop is None:
            self._state, self._objects = state, FrameworkObjects(state)
            self._loop = warm.begin(None, self._why_not_back, None)
            assert self._loop is not None
            self._loop.protect(self._objects, resuming.state_of(state))
            self._objects.begin_dry_steps()
        else:
            self._rehearsed_steps += 1
        if not self._loop.wants_dry_step(self._rehearsed_steps):
            raise StepDiscarded

    def _begin(self, training: Training, state: Inventory, here: ResumePoint) -> None:
        """Pass the first step boundary of a generation, at which its snapshot is loaded."""
        if self._goal not in (None, here):
            self.restart(NotResumed.OTHER_PLACE(reached=here, expected=self._goal))
        self._state, self._goal, self._is_steered = state, None, False
        self._boundary = self._snapshot_boundary or 1
        if self._loop is None:
            try:
                self._protect(training, state)
            except Exception as error:  # the script's objects may raise anything
                obstacle = NoSnapshot.NOT_COPIED(error=error)
                (self._give_up if training.label is None else self.restart)(obstacle)
                return
        elif change := self._objects.hooks.change():  # as when an epoch's start has added one again
            self.restart(change)
        if self._loop is not None:
            self._loop.position = here.position
        self._resumed_step = training.resume(here.step, self._place(training, here.position))
        self._has_updated = False

    def _pass(self, training: Training, step: int, position: Any) -> None:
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

    def _check_only_step(self) -> None:
        """Check the first step after a warm recovery if it was the last too, and so no boundary has followed it."""
        if isinstance(training := self._training, Rejoined) and not training.is_checked:
            training.count(self._resumed_step + 1)

    def _protect(self, training: Training, state: Inventory) -> None:
        """Set what snapshots contain, and let this process stay after a failure if its framework can go back."""
        contents = resuming.state_of(state)
        if obstacle := going_back.why_not_back(state) or self._why_not_back:
            training.protect(contents)
            self._withdraw(obstacle)
            return
        self._objects, self._loop = FrameworkObjects(state), warm.begin(None, None, training)
        assert self._loop is not None
        self._loop.decisions = training.notes.decisions.get(0, [])
        self._loop.protect(self._objects, contents)

    def _withdraw(self, obstacle: Obstacle) -> None:
        """Make no process rehearse or stay from now on."""
        if self.is_rehearsing:
            rehearsal.refuse(obstacle)
        if self._loop is not None:
            self._loop.withdraw(obstacle)
            return
        rehearsal.withdraw(obstacle)
        if hooks.is_loop_expected:
            link.give_up(obstacle)

    def _place(self, training: Training, position: Any) -> object:
        return resuming.place_of(self._boundary, position, training.notes.decisions.get(0, []))

    def _give_up(self, obstacle: Obstacle) -> None:
        if self.is_active:
            self._withdraw(obstacle)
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
        self.is_between_steps = self._has_updated = True
