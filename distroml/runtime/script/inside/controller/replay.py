"""Replay for a framework whose state must also outlast all its processes. Without that, replay's ``session`` serves alone."""

from __future__ import annotations

import pickle
from typing import Any, NoReturn, TypeVar

from distroml.errors import DistroMLError
from distroml.model.jobs.evidence.sentences import GIVES_WAY
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.controller import resuming, saved_state
from distroml.runtime.script.inside.controller.resuming import OwnSave
from distroml.runtime.script.inside.controller.saved_state import QuietReports, SnapshotsInReplay
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind
from distroml.runtime.script.inside.restore.replay.loop import Loop, ResumePoint
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.script.inside.restore.rollback.blobs import buckets
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.kept.starts.review import end_setup
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.resizes import samples
from distroml.runtime.training.communication.backends.gloo import RankGroup

T = TypeVar("T")


class ReplayWithSnapshots:
    """The ``Recovery`` implementation that takes memory snapshots at the step boundaries of the ``session``.

    A start without survivors is steered to a snapshot, and a newcomer by the session alone. The snapshots' messages are
    in no journal, so a newcomer never waits for one: the ranks connect anew once it has nothing left to replay.
    """

    keeps_survivors = True
    before_save, check_for_saves = session.before_save, session.check_for_saves
    weights_loaded = session.weights_loaded

    def __init__(self, own_save: OwnSave) -> None:
        self._own_save = own_save
        self._training: SnapshotsInReplay | None = None
        self._reports = QuietReports()
        self._goal: ResumePoint | None = None
        """The point of the snapshot that this start resumes from, until it is loaded."""
        self._of_loop: Inventory | None = None
        self._state: State | None = None
        self._decisions: list[bytes] = []
        self._decided = self._saves = 0
        self._has_met = self._is_steered = self._is_last_step = False

    @property
    def training(self) -> Training | None:
        return self._training

    @property
    def is_active(self) -> bool:
        return session.is_active or self._goal is not None

    @property
    def is_between_steps(self) -> bool:
        return session.is_between_steps

    def fall_back(self, obstacle: Obstacle) -> None:
        if self._goal is not None:
            self.restart(obstacle)  # this process has skipped loading the script's checkpoint
        session.fall_back(obstacle)

    def restart(self, obstacle: Obstacle) -> NoReturn:
        if self._goal is None or self._training is None:
            session.restart(obstacle)
        self._training.refuse_if_edited(str(obstacle))
        self._training.distrust()
        raise DistroMLError(f"{obstacle}. {GIVES_WAY}")

    def leave(self, obstacle: Obstacle) -> None:
        if (training := self._training) is not None and not training.snapshot_count:
            self._training = None
            training.put_back()
        session.leave(obstacle)

    def resume_point(self) -> ResumePoint | None:
        self._meet()
        return self._goal or session.resume_point()

    def move_goal(self, position: Any) -> None:
        """Implement ``controller.move_goal``."""
        if self._goal is not None:
            self._goal = self._goal._replace(position=position)

    def steer(self) -> ResumePoint | None:
        session.steer()
        goal = self.resume_point()
        self._is_steered = goal is not None
        return goal

    def step_boundary(self, step: int, state: Inventory, position: Any = None) -> None:
        self._meet()
        if is_first := self._of_loop is None:
            self._of_loop = state
            self._begin(state, ResumePoint(step, position))
        elif (loop := session.active_loop) and state is self._of_loop and not loop.has_ended:
            self._pass(loop, step, position)
        self._saves, self._is_last_step = session.saves, False
        session.step_boundary(step, state, position)
        if is_first and (loop := session.active_loop) and loop.member.all_keep_state:
            # A newcomer's next snapshot is steps away, and must know which lines of the logs are its own.
            log.rank().undo_log(loop.member.group.generation)

    def before_last_step(self) -> None:
        self._is_last_step = True

    def end_of_training(self) -> None:
        if self._training is not None and self._state is not None:
            self._training.end()
        session.end_of_training()

    def decide(self, value: T) -> T:
        self._meet()
        if self._of_loop is not None or self._is_steered:
            decision: T = session.decide(value)
            return decision
        index, self._decided = self._decided, self._decided + 1
        earlier = self._decisions[index : index + 1]
        decision = session.decide(pickle.loads(earlier[0]) if earlier else value)
        self._decisions[index : index + 1] = [pickle.dumps(decision)]
        return decision

    def _meet(self) -> None:
        """Select the snapshot to resume from, in the first call of a start without survivors."""
        if self._has_met or (loop := session.active_loop) is None:
            return
        self._has_met = True
        if loop.is_joining or not loop.member.all_keep_state:
            return
        session.meet(Kind.AGREEMENT)  # a rank that has fallen back would never come
        training = self._connect(loop.member.group) if session.is_active else None
        if training and (place := resuming.recover(training, self._own_save)) and training.label:
            self._goal = ResumePoint(training.label.step, place.position)
            self._decisions = place.decisions
        if training and training.is_closed:
            self._training = None

    def _connect(self, group: RankGroup) -> SnapshotsInReplay | None:
        self._training = saved_state.connect(group, self._reports)
        return self._training

    def _begin(self, state: Inventory, here: ResumePoint) -> None:
        if self._goal not in (None, here):
            self.restart(NotResumed.OTHER_PLACE(reached=here, expected=self._goal))
        if (loop := session.loop) is None or not self.is_active:
            self._stop(session.obstacle)
            return
        buckets.fixed.update(session.wrappers)
        try:
            self._state = resuming.state_of(state, loop.note_changes)
        except Exception as error:  # the script's objects may raise anything
            obstacle = NoSnapshot.NOT_COPIED(error=error)
            (self._stop if self._goal is None else self.restart)(obstacle)
        if loop.is_joining and self._state is not None:
            end_setup(self._state)
        if self._training is not None and self._state is not None:
            self._training.protect(self._state)
            self._training.resume(here.step, self._place(here.position))
        self._goal, loop.on_fall_back = None, self._stop
        if loop.obstacle:
            self._stop(loop.obstacle)

    def _pass(self, loop: Loop, step: int, position: Any) -> None:
        session.end_step()
        group, first_free_boundary = loop.member.last_recovery
        if is_new := loop.boundary + 1 == first_free_boundary and loop.member.all_keep_state:
            self._connect_again(group, step)
        if (is_new or self._training is None) and step > loop.step:
            samples.end_step()  # no training has counted this step
        if self._training is not None and self._state is not None:
            is_due = is_new or self._is_last_step or session.saves > self._saves
            self._training.after(step, self._place(position), is_due=is_due)

    def _connect_again(self, group: RankGroup, step: int) -> None:
        if (training := self._training) is not None:
            self._training = None
            training.close()
        training = self._connect(group)
        if self._state is None:
            self._stop(NoSnapshot.NO_STATE())
        elif training is not None:
            training.protect(self._state)
            resuming.declare_resizes(training)
            with training.unless_late():
                training.take_over()
                training.resume(step)

    def _place(self, position: Any) -> object:
        return resuming.place_of(0, position, self._decisions)

    def _stop(self, obstacle: Obstacle | None) -> None:
        """Make all ranks take no more snapshots, as after a fallback, which ends the frameworks' reports of steps."""
        if (training := self._training) is not None:
            training.abort(str(obstacle or ""))
            has_ended = session.loop is not None and session.loop.has_ended
            if training.rank_info.rank == 0 and not (training.is_on_request or has_ended):
                self._reports.report(obstacle)
