"""One rank's part in a training that restarts from memory: which snapshot it resumes from, and how it takes the next."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar

import torch

from distroml.errors import DistroMLError
from distroml.model.jobs.evidence.sentences import (
    GIVES_WAY,
    GOES_BACK,
    MAKES_ROOM,
    REFUSES,
    SHOWS_FILES,
    STARTS_AGAIN,
)
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle
from distroml.model.reports import MISCONFIGURED_EXIT
from distroml.runtime.checkpoint.kept.format import State as KeptState
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.groups import timeouts
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.hooks.imports import without_collections
from distroml.runtime.script.inside.restore.rollback import notes
from distroml.runtime.script.inside.restore.rollback.arenas import keepers
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State, position_in
from distroml.runtime.script.inside.restore.rollback.files.background import BackgroundSaves
from distroml.runtime.script.inside.restore.rollback.files.keeper import Files
from distroml.runtime.script.inside.restore.rollback.kept import keeping
from distroml.runtime.script.inside.restore.rollback.kept.keeping import Keeping
from distroml.runtime.script.inside.restore.rollback.kept.loading import Loader
from distroml.runtime.script.inside.restore.rollback.kept.starts import trial, wording
from distroml.runtime.script.inside.restore.rollback.kept.starts.review import Occasion, Review
from distroml.runtime.script.inside.restore.rollback.kept.starts.version import code_digest
from distroml.runtime.script.inside.restore.rollback.network.peers import Meeting, Peers
from distroml.runtime.script.inside.restore.rollback.pace import Pace, interval_in_environment
from distroml.runtime.script.inside.restore.rollback.plans import Label, RankInfo
from distroml.runtime.script.inside.restore.rollback.resizing.growth import Growth
from distroml.runtime.script.inside.restore.rollback.resizing.resizer import Resizer
from distroml.runtime.script.inside.restore.rollback.snapshots import (
    Snapshots,
    Spoiled,
    TooLittleMemory,
)
from distroml.runtime.script.inside.restore.rollback.staging.preparation import WORTH_BYTES
from distroml.runtime.script.inside.restore.rollback.verification.records import Records
from distroml.runtime.script.inside.restore.rollback.verification.repeats import Repeats
from distroml.runtime.script.inside.restore.rollback.verification.verifier import Verifier
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

MAX_ATTEMPTS: Final = 2
"""The number of starts that may load a memory snapshot and be killed before their first step.

The default ``max_restarts`` allows one more start, without the snapshot. After an error in the script itself the limit
is one, because the same error twice would end the job.
"""
COLD_SNAPSHOTS: Final = 2
"""The number of initial snapshots that are not timed, since they also plan, and may have to fault pages in."""
REFUSING_S: Final = 5.0
"""How long a rank that refuses by itself leaves it to rank 0, which mostly has the same reason, to say so and end the run."""
T = TypeVar("T")
_SOURCE: Final = "snapshots"
_begun: list[Training | None] = []
"""The trainings of this process. Their connections stay until it exits."""
_has_put_back = False
"""Whether one of them has left a snapshot to the next."""


def begin(
    every: int | None,
    obstacle: Obstacle | None = None,
    make: Callable[[Path, RankInfo, int | None], Training] | None = None,
) -> Training | None:
    """Connect to the other ranks and return a ``Training``, or report why not and return None.

    Args:
        obstacle: what the caller knows against memory snapshots.
        make: the constructor of a subclass.

    Raises:
        DistroMLError: the interval in the environment is invalid.
    """
    directory = Path(os.environ[line.DIRECTORY], line.MEMORY)
    rank_info, files = keepers.ask(directory, int(os.environ.get("RANK", -1)))
    keepers.close(files)
    earlier = list(_begun)
    if obstacle := _why_not_protected(rank_info, is_first=not earlier) or obstacle:
        _begun.append(None)
        for training in filter(None, earlier):
            training.give_up(obstacle)
        report(obstacle)
        return None
    assert rank_info is not None
    _begun.append(
        training := (make or Training)(directory, rank_info, every or interval_in_environment())
    )
    return training


def peek(is_own: Callable[[object], bool]) -> Training | None:
    """Return a ``Training`` that has selected a snapshot, if this start has one whose position ``is_own`` on any rank.

    Otherwise the next call of ``begin`` finds everything as it was. All ranks must call this.
    """
    # A standby process waits here.
    is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
    has_kept = is_restart and bool(os.environ.get(line.STATE_SOCKET))
    may_have_one = line.FROM_MEMORY in os.environ or has_kept or _has_put_back
    if _begun or line.AMONG_SURVIVORS in os.environ or not may_have_one:
        return None
    if (training := begin(None)) is not None:
        training.recover()
        if training.label is not None and training.agree(is_own(training.position()), any):
            return training
        training.put_back()
    return None


def report(obstacle: Obstacle | None) -> None:
    """Report to the worker why no snapshot is taken. None withdraws that."""
    log.at_risk(_SOURCE, obstacle)


def _why_not_protected(rank_info: RankInfo | None, *, is_first: bool) -> Obstacle | None:
    distributed = torch.distributed
    ranks = distributed.get_world_size() if distributed.is_initialized() else None
    if line.is_under_torchrun() or (rank_info and ranks not in (None, len(rank_info.nodes))):
        option = "--nproc-per-node" if line.LAUNCHER in os.environ else "--workers"
        return NoSnapshot.OWN_LAUNCHER(option=option)
    if rank_info is None or not rank_info.store:
        return NoSnapshot.OLD_WORKER() if "RANK" in os.environ else NoSnapshot.NO_RANK()
    return None if is_first else NoSnapshot.SECOND_LOOP()


class Reports:
    """What a ``Training`` tells its worker, and learns from it."""

    def begins(self, completed: Callable[[], int], *, is_resumed: bool) -> None:
        log.rank().count_steps(completed)
        log.rank().compare_again()
        log.rank().loop_resumes(completed())

    def stepped(self, step: int) -> None:
        log.rank().loop_stepped(step)

    def ended(self) -> None:
        log.rank().count_steps(None)
        log.rank().loop_ended()

    def snapshot_taken(self, pace: Pace, rereading_s: float) -> None:
        every = pace.every if pace.is_strict else max(2, pace.every)
        log.rank().snapshot_taken(every, rereading_s, is_estimate=not pace.is_known)

    def await_saves(self) -> None:
        log.rank().await_saves()

    def is_at_risk(self) -> bool:
        """Return whether some part of the state has reported that a snapshot would lack it."""
        return log.rank().is_at_risk(_SOURCE)

    def report(self, obstacle: Obstacle | None) -> None:
        report(obstacle)


class Training:
    """One rank's controller for taking memory snapshots and resuming from them.

    All ranks call ``recover`` and ``protect`` in either order, then ``resume``, and then ``after`` for each step.
    """

    _state: State

    def __init__(
        self,
        directory: Path,
        rank_info: RankInfo,
        every: int | None,
        meeting: Meeting | None = None,
    ) -> None:
        self.rank_info, self._directory, self._reports = rank_info, directory, Reports()
        self._snapshots = Snapshots(directory, rank_info, meeting)
        self._pace = Pace(every)
        self.label: Label | None = None
        """The snapshot to resume from, between ``recover`` and ``resume``."""
        self.notes = notes.Notes(rank_info.generation)
        self.snapshot_count = 0
        self._step = 0
        self._has_given_up = self._has_asked_for_memory = False
        self._hooks: list[Any] = []
        self.rereading_s = 0.0
        """How long a restart would read data again to reach the last snapshot, as the loop estimates it."""
        self._peers = self.connect("script")
        """The group for the script's own thread, because another thread may be using the snapshots' group."""
        records = Records(directory, rank_info, self._snapshots.network)
        self.verifier = Verifier(records, self._peers, self.say)
        self._repeats = Repeats(
            self._peers, self._snapshots.soundness, self.notes, is_allowed=rank_info.may_repeat
        )
        self._is_spoiled = False
        """Whether the last attempt at a snapshot was refused for its weights, which all ranks then know."""
        self._background = BackgroundSaves(log.rank().is_saving_in_background)
        recorder = log.rank().undo_log(rank_info.generation)
        self._files = None if recorder is None else Files(recorder, self.agree, rank_info)
        self._keeping = keeping.connect(rank_info, self._snapshots, self._peers)
        self._keep_tallies()
        self.source = "memory"
        """Where the snapshot to resume from comes from, for messages."""
        self.is_from_store = False
        self._may_refuse = self.keeps_state and line.LAUNCHER in os.environ
        """Whether the state outlives this run, and the user can confirm a change. A cluster's job has no such option."""
        place = self._keeping.terms.place if self._keeping and self._may_refuse else None
        self._review = Review(self._peers, self.say, place)
        self._loader: Loader | None = None
        self.may_resize = resizes.is_allowed()
        self._resizer = Resizer(self._snapshots, self._peers, self.say)
        self._growth = Growth(self._snapshots.network) if self.may_resize else None
        self._has_own_save = False
        """Whether a run that has changed its ranks could also go on from a save of the script's own."""
        self.is_discarded: Callable[[Exception], bool] = lambda error: False
        """Returns whether the step in which the ranks' connection has failed is discarded, so that the script goes on."""

    @property
    def keeps_state(self) -> bool:
        """Whether snapshots are also written to a state directory."""
        return self._keeping is not None

    @property
    def is_branch(self) -> bool:
        """Whether the snapshot to resume from is a copy of another run's state, so that this run needs its own folders."""
        return self._review.is_branch

    @property
    def is_of_framework(self) -> bool:
        """Whether a framework's front has taken the selected snapshot. A script's own loop has a class for its position."""
        return type(self.position()) is tuple

    @property
    def is_closed(self) -> bool:
        return self not in _begun

    @property
    def follows_failure(self) -> bool:
        """Whether the snapshot before the last has turned out incomplete, so that a still older one is kept."""
        return self._snapshots.follows_failure

    def agree(self, value: T, reduce: Callable[[list[T]], T]) -> T:
        """Return what ``reduce`` makes of the values of all ranks."""
        return self._peers.agree(value, reduce)

    def holds_for_any(self, condition: bool) -> bool:
        """Return whether a condition holds on any rank. At a step boundary, that counts as true without an answer."""
        if not self._has_given_up:
            with self.unless_late():
                return self._peers.agree(condition, any)
        return True

    def set_interval(self, every: int) -> None:
        """Take a snapshot after each ``every`` steps, instead of choosing the interval."""
        self._pace.set(every)

    def set_keeper(self, keeper: str) -> None:
        """Declare how the script's front would keep the global batch on other ranks, unless the user has chosen a way."""
        self._resizer.keeper = self._resizer.keeper or keeper

    def refuse_resizes(self, obstacle: Obstacle) -> None:
        """Declare, before ``recover``, that the script's front cannot go on with another number of ranks."""
        self._resizer.obstacle = obstacle

    def connect(self, name: str) -> Peers:
        """Return another group of all ranks, for use within ``unless_late``."""
        peers = Peers(self._snapshots.network, name)
        peers.barrier()  # it makes the connections, through which a rank learns that another has given up
        return peers

    @contextmanager
    def unless_late(self) -> Iterator[None]:
        """Skip the rest of the block, and all later snapshots, if a rank does not come within the script's timeout.

        That rank may hang, or work alone for a reason. The script's own collectives show which, as they would without
        DistroML. A lost rank cannot be told from one that has given up waiting, so the last snapshot stays.
        """
        try:
            yield
        except CollectiveBroken as error:
            if self.is_discarded(error):
                self._has_given_up = True
                return
            if not timeouts.are_applied():
                raise
            self._has_given_up = True
            self._end_checks()
            self._snapshots.network.links.abort(str(error))
            if self._snapshots.network.has_timed_out:
                report(NoSnapshot.LATE_RANK())

    def protect(self, state: State) -> None:
        """Set what snapshots contain."""
        self._state = state

    def recover(self, first: int = 0, last: int = log.LAST_STEP) -> None:
        """Select the newest snapshot for ``resume`` if its step is between ``first`` and ``last``.

        It gives way to a kept state or to the script's own if it is outside that range, or if earlier starts have
        failed from it.
        """
        label, had_any = self._snapshots.recover(may_resize=self.may_resize)
        known = self._known_notes(label)
        if self._keeping is not None:
            self._loader = Loader(self._keeping, self._snapshots, self._peers, self.say)
        loader = self._loader
        self.notes.suspect = known.suspect
        if known.attempts and known.resumed_step is None and label is not None:
            known.resumed_step = label.step  # the start that took it has given up
        if obstacle := self._why_suspect(known, loader):
            assert known.resumed_step is not None
            self.notes.suspect = notes.Suspect(known.resumed_step, self.rank_info.generation)
            known.attempts = 0
        elif label is None or known.is_from_store:
            obstacle = NotResumed.NOT_WHOLE()
        elif not first <= label.step <= last:
            obstacle = NotResumed.NOT_AMONG_STEPS(step=label.step)
        else:
            self.label, self.notes.decisions = label, known.decisions
            self.notes.is_outdated = known.is_outdated
        if self._keeping and loader:
            self._consider_kept_states(self._keeping, loader, first)
        if self.label is not None and (refusal := self._begin_resize(self.label, first)):
            self.label, had_any, obstacle = None, True, refusal
            self.is_from_store = self.notes.is_from_store = False
        if self.label is not None:
            self.notes.attempts, self.notes.resumed_step = known.attempts + 1, self.label.step
        if self.label is None and had_any and obstacle:
            self._go_without(obstacle)
        elif self.label is None:
            self._go_on_from_files()
        self._recover_checks(known)
        if self.label is not None:
            self._find_edit(self.label.step)
            if self.label.step > last:
                self.drop(NotResumed.BEYOND_LAST_STEP(step=self.label.step))

    def check_settings(self) -> None:
        """End the run if the selected snapshot would override values that the user has changed, and not confirmed.

        ``resume`` does so too. All ranks call it earlier if they restore some variables on their way.
        """
        self._review.note(self._state)
        place = self._directory, self.rank_info.rank, len(self._peers.ranks)
        earlier = partial(trial.read, *place)
        if (verdict := self._review.check_settings(earlier)).needs_trial:
            if self.agree(trial.write(*place, self._review.start), all):
                self._start_again(keeps_files=verdict.may_count_folders)
            verdict = self._review.check_settings(earlier, may_try=False)
        self._refuse(verdict.refusal)

    def refuse_if_edited(self, problem: str) -> None:
        """End the run if a changed script cannot continue from a state that is kept. It involves no other rank."""
        if not self._may_refuse_edit:
            return

        def say_unless_ended() -> None:
            time.sleep(REFUSING_S * (self.rank_info.rank > 0))
            say(f"distroml: {self._review.refusal(problem)}")

        self._exit(say_unless_ended, is_alone=True)

    def drop(self, obstacle: Obstacle) -> None:
        """Free the selected snapshot without loading it.

        If the script has not come to the snapshot's loop, that ends the run if an edit may be the cause, or if the
        snapshot is all that an earlier run has left.
        """
        if obstacle.is_a(
            NotResumed.ANOTHER_LOOP, NotResumed.NOT_AMONG_ITEMS, NotResumed.BEYOND_LAST_STEP
        ):
            self._refuse_state(obstacle.reason)
        self._close_review()
        self.label = None
        self.notes.attempts, self.notes.resumed_step, self.notes.is_from_store = 0, None, False
        self._repeats.inherit(self.notes, has_snapshot=False)
        self.write_notes()
        self._go_without(obstacle)

    def position(self) -> Any:
        """Return what this rank passed to ``after`` for the snapshot to resume from."""
        assert self.label is not None
        return self._stored_position()[0]

    def old_positions(self) -> list[Any]:
        """Return the positions of some ranks of a snapshot of another number. Each is returned on one rank."""
        return self._resizer.move.positions if self._resizer.move else []

    def resume(self, step: int, position: object = None) -> int:
        """Load the selected snapshot and return its step, or return ``step`` if there is none."""
        label, self.label = self.label, None
        self._step = step if label is None else label.step
        self._pace.start_at(self._step)
        self.check_settings()
        edit = self._review.edit
        if label is not None:
            self._restore()
            stored = self._stored_position()
            if self._files:
                saved = stored[1]
                if edit and edit.is_extra_rank:
                    saved = saved._replace(logs=[])
                places = self._review.places() if self.is_from_store else None
                self._files.roll_back(saved, self._step, places)
            self.say(f"the state of step {label.step} comes from {self.source}")
            log.rank().tell_drill("restored", "")
            self._review.apply(label.step)
            self._review.inherit()
            self._resizer.loaded(label.step, stored)
            self._close_review()
        elif self._files:
            self._files.begin_steps()
        self.verifier.begin_steps(is_resumed=label is not None and edit is None)
        self._reports.begins(lambda: self._step, is_resumed=label is not None)
        if label is not None:
            self._secure(position)
        wait = torch.compiler.disable(self._before_update)
        self._remove_hooks()
        self._hooks = [
            optimizer.register_step_pre_hook(wait) for optimizer in self._state.optimizers
        ]
        self._pace.start_at(self._step)
        self.verifier.is_nearly_due = True
        self._snapshots.network.is_dispensable = True
        if self._keeping is not None:
            self._keeping.begin()
        self._repeats.begin_step()
        return self._step

    def after(self, completed: int, position: object = None, *, is_due: bool = False) -> None:
        """Report a step, and take a snapshot if the caller or the interval asks for one.

        ``position`` may be a function, which is called only for a snapshot.
        """
        stride = max(1, completed - self._step)  # a framework may count several updates as steps
        self.count(completed)
        if self._has_given_up:
            return
        self.verifier.end_step(completed, self._state)
        if not self._passes_resizes(position):
            return
        if self._repeats.is_under_way:
            self._judge_repeated_step(position)
        elif not self._is_settled(position) and (is_due or completed >= self._pace.due_step):
            with self.unless_late():
                if is_due or self._pace.is_set or (self._is_idle() and self._has_memory()):
                    self._snapshot(position, may_await_step=not is_due)
                    self._go_back_if_spoiled(is_urgent=is_due)
        self.verifier.weigh(self._state)
        self.verifier.is_nearly_due = completed + stride >= self._pace.due_step

    def between_steps(self, position: object, *, is_due: bool = False) -> None:
        """Take a snapshot after an evaluation or a save, if that has taken long enough to be worth one."""
        self.count(self._step)
        if self._has_given_up or self._is_settled(position) or self._repeats.is_under_way:
            return
        with self.unless_late():
            pace = self._pace
            is_worth = pace.can_afford_one and not self._snapshots.is_busy
            is_worth = (is_worth or pace.is_strict) and not self._background.hold_back()
            if is_due or (pace.every == 1 if pace.is_set else self._peers.agree(is_worth, all)):
                self._snapshot(position)
                self._go_back_if_spoiled(is_urgent=is_due)

    def miss(self, completed: int, obstacle: Obstacle) -> None:
        """Report a step after which no snapshot can be taken, and why."""
        self.count(completed)
        report(obstacle)
        self._note_outdated(is_outdated=True)
        self._repeats.announce(is_judging=False)
        self._repeats.begin_step()

    def count(self, completed: int) -> None:
        """Report a step without taking a snapshot."""
        if completed > self._step:
            self._resizer.end_step()
        self._step = completed
        self._snapshots.copies.join()  # the step may have had no update
        self._reports.stepped(completed)
        if self._files:
            self._files.stepped(completed)
        if self.notes.attempts:
            self.notes.attempts, self.notes.is_from_store = 0, False
            self.write_notes()

    def end(self) -> None:
        """Take no more snapshots. The last one stays, for a failure in the rest of the script."""
        self._remove_hooks()
        self._end_checks()
        if self._files:
            self._files.end()
        self._reports.ended()
        self._snapshots.copies.join()
        self._await_mirror()
        self._end_keeping()

    def give_up(self, obstacle: Obstacle | None) -> None:
        """Free the snapshots and take no more, so that a failure restarts from the script's own checkpoint."""
        self.refuse_if_edited(str(obstacle or ""))
        self._close_review()
        self._has_given_up = True
        self._end_checks()
        self.distrust()  # other ranks may still hold a whole snapshot
        self._await_mirror()
        self._snapshots.clear()
        if self.label is not None and log.rank().has_hidden_files(self.rank_info.generation):
            self._exit(lambda: None, SHOWS_FILES, is_alone=True)
        if self._files:
            self._files.stop()
        report(obstacle)
        self._end_keeping()

    def distrust(self) -> None:
        """Keep the next start from resuming where this one has."""
        self.notes.attempts = MAX_ATTEMPTS
        self.write_notes()

    def disconnect(self) -> None:
        """End all waits for other ranks. Any thread may call this."""
        self._snapshots.network.links.abort("the generation is over")

    def close(self) -> None:
        """Disconnect, so that the process can ``begin`` again with other ranks. The snapshots stay in the arenas."""
        _begun.remove(self)
        self._remove_hooks()
        self._end_checks()
        self._snapshots.close()
        if self._keeping is not None:
            self._keeping.close()

    def put_back(self) -> None:
        """Close before any step, together with all ranks, and leave the selected snapshot to this start's next training."""
        global _has_put_back
        if self.label is not None:
            _has_put_back, self.notes.attempts = True, self.notes.attempts - 1
            self.write_notes()
        self._close_review()
        with suppress(CollectiveBroken):  # a rank that has passed it closes its links
            self._peers.barrier()
        self.close()

    def write_notes(self) -> None:
        notes.write(self._directory, self.rank_info.rank, self.notes)

    def say(self, text: str) -> None:
        """Print a line for all ranks."""
        if self.rank_info.rank == 0:
            say(f"distroml: {text}")

    def _keep_tallies(self) -> None:
        if self._files and self._keeping and os.path.isdir(place := self._keeping.terms.place):
            self._files.keep_tallies_in(place)

    def _known_notes(self, label: Label | None) -> notes.Notes:
        """Return what the ranks of earlier generations have noted about a snapshot, on any node."""
        is_first = self.rank_info.rank == self._snapshots.network.team[0]
        found = self._peers.agree(notes.read(self._directory) if is_first else [], notes.newest)
        return notes.merged(found, label.generation if label else 0)

    def _recover_checks(self, known: notes.Notes) -> None:
        """Continue the lost processes' checks of the selected snapshot, if any, and write the notes."""
        self._repeats.inherit(known, has_snapshot=self.label is not None)
        is_resized = self._resizer.move is not None
        if self.is_from_store or is_resized:  # the notes are about another snapshot, or other ranks
            self._snapshots.soundness.baseline = None
        self.write_notes()
        is_spoiled = self._repeats.is_under_way
        complete = None if is_resized else self._snapshots.complete
        self.verifier.recover(complete, is_kept=self.is_from_store, is_spoiled=is_spoiled)

    def _end_checks(self) -> None:
        self.verifier.end()
        self._repeats.end()
        self._repeats.announce(is_judging=False)

    def _go_back_if_spoiled(self, *, is_urgent: bool) -> None:
        """End all ranks, so that they repeat the steps since their snapshot, if the script has not mended its weights.

        Args:
            is_urgent: whether the script is about to save them or to end, so that it gets no time for that.
        """
        if not self._is_spoiled:
            return
        if (good := self._snapshots.complete) is None:
            self._repeats.rule_out()
        elif not is_urgent and self._step < (due_step := self._repeats.due_step()):
            self._pace.due_step = min(self._pace.due_step, due_step)
        elif self._repeats.begin(good.step, self._state):
            self.notes.is_outdated = self.is_from_store = False  # the snapshot must stay, and serve
            self.write_notes()
            self._exit(self._peers.barrier, GOES_BACK, keeps_files=True)

    def _judge_repeated_step(self, position: object) -> None:
        """Take a snapshot after each repeated step, which finds the step of a fault and the last sound state."""
        with self.unless_late():
            if not self._is_settled(position):
                self._snapshot_for_sure(position)
            self._snapshots.wait()
            good = self._snapshots.complete
            outcome = good and self._repeats.conclude(
                good.step, self._state, is_kept=self.keeps_state
            )
            if not outcome:
                self._repeats.begin_step()
                return
            self.write_notes()
            self._repeats.announce(is_judging=True)
            if outcome.again and self._keeping is not None:
                self._keeping.have_written()

    def _why_suspect(self, known: notes.Notes, loader: Loader | None) -> Obstacle | None:
        """Return why the snapshot that the last start selected must give way, with all later ones, if it must."""
        step, rank_info = known.resumed_step, self.rank_info
        if step is None:
            return None
        if known.attempts >= (1 if rank_info.failed_at_start else MAX_ATTEMPTS):
            return NotResumed.NO_STEP_FROM_IT(step=step)
        # Most such errors are bugs, for which training is not worth beginning again.
        if rank_info.failed_again and (rank_info.has_save or (loader and loader.has_older(step))):
            return NotResumed.SAME_ERROR_FROM_IT(step=step)
        return None

    def _consider_kept_states(self, keeper: Keeping, loader: Loader, first: int) -> None:
        """Select a kept state unless memory has a snapshot."""
        suspect = self.notes.suspect
        if self.label is None and (label := loader.load_newest(first, suspect, code_digest())):
            self.label, self.source, self.is_from_store = label, keeper.terms.place, True
            self.notes.is_outdated = self.notes.is_from_store = True
        is_lost = self.label is None and loader.has_lost_progress and self._may_refuse
        if is_lost and not self.agree(self.rank_info.has_save, any):
            self._refuse(wording.none_usable(keeper.terms.place))
        self._announce_start(keeper)

    def _announce_start(self, keeper: Keeping) -> None:
        """Tell the writer where the ranks resume. A memory snapshot is kept too if an error has ended its start."""
        if self.label is not None and not self.is_from_store and self.rank_info.has_raised:
            keeper.have_written()
        keeper.announce_start(self.label and self.label.step, code_digest(), self._loaded_state)

    def _secure(self, position: object) -> None:
        """Take the loaded snapshot again, since the loss of a node has left parts of it without a copy."""
        self._snapshot(position)

    def _close_review(self) -> None:
        self._review.close()
        self._resizer.close()

    def _stored_position(self) -> Any:
        move = self._resizer.move
        return (
            pickling.loads(move.outline.position) if move else position_in(*self._snapshots.blobs())
        )

    def _begin_resize(self, label: Label, first: int) -> Obstacle | None:
        """Prepare to load a snapshot of another number of ranks, and return why the script must go on without it.

        If a state directory keeps the state, and the script has nothing else to go on from, the run ends instead.
        """
        if label.rank_count == (rank_count := len(self._peers.ranks)):
            return None
        sources, state = log.rank().sources, self._loaded_state
        has_save = self.rank_info.has_save or first > 0 or bool(sources and sources.loaded)
        is_same_run = not (state and self._keeping and state.name.run != self._keeping.terms.run)
        self._has_own_save = self.agree(has_save, any) and is_same_run
        if (obstacle := self._resizer.begin(label.rank_count)) is None:
            return None
        subject = f"the state of step {label.step} in {self.source}"
        if self._may_refuse and not self._has_own_save:
            self._refuse(wording.other_ranks(subject, label.rank_count, rank_count, obstacle.reason))  # fmt: skip
        return NotResumed.OTHER_RANKS(step=label.step, ranks=label.rank_count, cause=obstacle)

    def _passes_resizes(self, position: object) -> bool:
        """Do what a past or coming change of the ranks needs at a step boundary, and return whether snapshots go on."""
        if self._growth or self._resizer.awaits_step or self._snapshots.has_former:
            with self.unless_late():
                self._snapshots.drop_former()
                self._resizer.stepped(self._step)
                self._make_room_if_asked(position)
        return not self._has_given_up

    def _make_room_if_asked(self, position: object) -> None:
        """End all ranks with a snapshot if their worker has asked for that, so that they start again on more hosts."""
        if self._growth is None or not self._growth.pass_boundary() or self._repeats.is_under_way:
            return
        count = self.snapshot_count
        self._snapshot_for_sure(position)
        self._snapshots.wait()
        if self.snapshot_count > count and not self._snapshots.has_failed:
            self.is_from_store = False  # the snapshot must stay
            self._exit(self._peers.barrier, MAKES_ROOM, keeps_files=True)

    def _find_edit(self, step: int) -> None:
        if (move := self._resizer.move) is not None:
            blobs = move.blobs_of_start()
        else:
            blobs = [*map(self._snapshots.finder(), self._stored_position()[2])]
        occasion = Occasion(f"the state of step {step} in {self.source}")
        if self._may_refuse and self._keeping and (state := self._loaded_state):
            terms = self._keeping.terms
            occasion = occasion._replace(
                may_refuse=True,
                is_confirmed=terms.accepts_changes,
                is_of_another_run=state.name.run != terms.run,
                is_branch=state.name.run == terms.branched_run,
            )
        self._review.open(blobs, occasion)

    @property
    def _may_refuse_edit(self) -> bool:
        """Whether a changed script that cannot use its state ends the run, instead of going on from its own save."""
        gives_way = self._resizer.move is not None and self._has_own_save
        return self._review.edit is not None and self._may_refuse and not gives_way

    @property
    def _loaded_state(self) -> KeptState | None:
        return self._loader.loaded if self._loader and self.is_from_store else None

    def _refuse_state(self, problem: str, *, has_older: bool = False) -> None:
        """End the run on all ranks together if a changed script, or a later run, cannot use its state."""
        self._refuse_edit(problem)
        state, keeper = self._loaded_state, self._keeping
        if state and keeper and state.name.run != keeper.terms.run and self._may_refuse and not has_older:  # fmt: skip
            self._refuse(self._review.refusal(problem))

    def _start_again(self, *, keeps_files: bool) -> NoReturn:
        """End all ranks at the loop, so that the next start can compare its values with this one's.

        Unless it ``keeps_files``, the setup is undone, since a script may insist that its output folder is new.
        """
        self.notes.attempts, self.notes.resumed_step = 0, None
        self.write_notes()
        self._exit(self._peers.barrier, STARTS_AGAIN, keeps_files=keeps_files)

    def _refuse_edit(self, problem: str) -> None:
        """Do what ``refuse_if_edited`` does, on all ranks together."""
        if self._may_refuse_edit:
            self._refuse(self._review.refusal(problem))

    def _refuse(self, refusal: str) -> None:
        """End the run together with all other ranks, unless ``refusal`` is empty."""
        if refusal:
            self.say(refusal)
            self._exit(self._peers.barrier)

    def _exit(
        self,
        at_last: Callable[[], None],
        error: str = REFUSES,
        *,
        keeps_files: bool = False,
        is_alone: bool = False,
    ) -> NoReturn:
        """Exit without training, and leave the kept state and the script's files as they were. No restart follows a refusal.

        An exception would run the script's own handlers, which may save its untrained model over a checkpoint.
        """
        try:
            with suppress(ValueError):  # it is not the main thread
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            with log.unseen(), suppress(KeyError, OSError):
                Path(os.environ["TORCHELASTIC_ERROR_FILE"]).write_text(
                    json.dumps({"message": error})
                )
            if self.is_from_store:  # or it would be written again, as this run's
                self._snapshots.clear()
            for stream in (sys.stdout, sys.stderr):
                with suppress(Exception):  # the script may have replaced or closed it
                    stream.flush()
            if self._files and not keeps_files:
                self._files.undo_setup(is_alone=is_alone)
            at_last()
        finally:
            os._exit(MISCONFIGURED_EXIT if error == REFUSES else 1)

    def _go_without(self, obstacle: Obstacle) -> None:
        self.say(f"{obstacle}, so the script goes on from its own state")
        log.rank().tell_drill("dropped", obstacle.reason)
        self._snapshots.clear()
        self._go_on_from_files()

    def _go_on_from_files(self) -> None:
        """Leave the script to its own saves. If those were hidden from its setup, all ranks start again."""
        if log.rank().has_hidden_files(self.rank_info.generation):
            self.write_notes()
            self._exit(self._peers.barrier, SHOWS_FILES)
        if self._files:
            self._files.go_on()

    def _note_outdated(self, *, is_outdated: bool) -> None:
        if self.notes.is_outdated != is_outdated:
            self.notes.is_outdated = is_outdated
            self.write_notes()

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _end_keeping(self) -> None:
        if self._keeping is not None:
            self._keeping.end()

    def _is_settled(self, position: object) -> bool:
        """Take the snapshot that was requested for this boundary, if any. Return whether no other may be taken here."""
        if self._keeping is None:
            return False
        is_settled = False
        with self.unless_late():
            is_settled = self._keeping.pass_boundary(partial(self._snapshot_for_sure, position))
        return is_settled or self._has_given_up

    def _snapshot_for_sure(self, position: object) -> None:
        self._background.wait()
        self._snapshot(position)
        self._snapshots.wait()
        if self._snapshots.has_failed:  # a wrong prediction, which the next one does without
            self._snapshot(position)

    def _is_idle(self) -> bool:
        """Return whether all ranks have sent the last snapshot and written their saves. If not, put off the next."""
        is_sending = self._snapshots.is_busy and not self._pace.is_strict
        if not self._peers.agree(is_sending or self._background.hold_back(), any):
            return True
        self._pace.put_off(self._step)
        return False

    def _has_memory(self) -> bool:
        """Return whether a snapshot finds its memory ready. If not, have that prepared, and put the snapshot off.

        Only the first needs this, because it has the memory of the second prepared by itself.
        """
        if self._has_asked_for_memory or self.snapshot_count:
            return True
        self._has_asked_for_memory, is_large, tensors = True, False, []
        with suppress(Exception):  # the snapshot itself reports what cannot be copied
            is_large = self._state.parameter_bytes() >= WORTH_BYTES
        if not self._peers.agree(is_large, any):
            return True
        with suppress(Exception):
            tensors = self._state.trained_tensors()
        if not self._snapshots.prepare(tensors):
            return True
        self._pace.put_off(self._step)
        return False

    def _before_update(self, *_: object) -> None:
        """Let the update wait for the copy, and at an interval of 1 for replication, which bounds the loss to one step."""
        self._snapshots.before_update()
        if self._pace.has_each_step:
            began_s = time.monotonic()
            self._await_mirror()
            self._pace.charged_s += time.monotonic() - began_s

    def _await_mirror(self) -> None:
        with self.unless_late():
            self._snapshots.wait()

    def _snapshot(self, position: object, *, may_await_step: bool = False) -> None:
        if self._pace.is_set:
            self._background.wait()
        self._reports.await_saves()  # a restart from this snapshot would not write them again
        snapshots, pace, ended_s = self._snapshots, self._pace, time.monotonic()
        snapshots.wait()  # not charged: only a set interval or a save brings the script here early
        sending_s, began_s, began_cpu_s = snapshots.sending_s, time.monotonic(), time.thread_time()
        # A snapshot makes many short-lived objects, for which the collector would walk all imports.
        with without_collections():
            is_taken = self._take(position, may_await_step=may_await_step)
        self._note_soundness(is_judging=is_taken or self._is_spoiled)
        if not is_taken:
            snapshots.copies.preparation.give_back()
        elif taken := snapshots.attempted:
            self.verifier.snapshot_taken(taken, oldest=snapshots.complete or taken)
        if self._files:
            self._files.after_snapshot(is_taken=is_taken, follows_failure=self.follows_failure)
        pace.blocking_s, used_s = time.monotonic() - began_s, time.thread_time() - began_cpu_s
        self._note_outdated(is_outdated=not is_taken)
        is_warm = self.snapshot_count >= COLD_SNAPSHOTS or not is_taken
        self.verifier.confer()
        host_s, device_s = self.verifier.take_costs()
        pace.charged_s += host_s + snapshots.copies.summing_s
        stalled_s = snapshots.copies.stalled_s + device_s
        if every := pace.proposal(self._step, ended_s, stalled_s, sending_s, is_warm=is_warm):
            pace.adopt(self._peers.agree(every, max))
        elif not is_warm and (every := pace.first_proposal(self._step, ended_s, used_s)):
            pace.every = self._peers.agree(every, max)
        if is_taken:
            self.snapshot_count += 1
            self._reports.snapshot_taken(pace, self.rereading_s)
            self._resizer.assess(self.snapshot_count)
        pace.count_from(self._step)

    def _note_soundness(self, *, is_judging: bool) -> None:
        self._repeats.announce(is_judging=is_judging)
        if self.notes.baseline != (baseline := self._snapshots.soundness.baseline):
            self.notes.baseline = baseline
            self.write_notes()

    def _take(self, position: object, *, may_await_step: bool) -> bool:
        """Take a snapshot if all ranks can, and report this rank's reason if not."""
        draft, obstacle, files = None, None, self._files and self._files.capture()
        self._is_spoiled = False
        try:
            place = position() if callable(position) else position
            captured = self._state.capture(
                (place, files, self._review.digests()), self._resizer.describer(self._state)
            )
            captured = self._review.added_to(self.verifier.sharing(captured))
            may_defer = may_await_step and not self._pace.has_each_step
            draft = self._snapshots.draft(self._step, captured, may_defer=may_defer)
            draft = draft._replace(replicas=self._repeats.replicas_among(captured, self._state))
        except Exception as error:  # the script's own state_dict may raise anything
            obstacle = NoSnapshot.NOT_COPIED(error=error)
        try:
            # An incomplete snapshot would change the result. The previous one is still valid.
            draft = None if self._reports.is_at_risk() else draft
            is_taken = self._snapshots.take(draft, may_await_step=may_await_step)
        except Spoiled:
            self._is_spoiled = True
            if not self._repeats.is_open:
                self._reports.report(NoSnapshot.NOT_FINITE())
            return False
        except TooLittleMemory as error:
            if not self._pace.retry_steps:  # once, although the figures change
                self._reports.report(error.obstacle)
            self._pace.retry_steps = 2 * self._pace.retry_steps or 1
            return False
        self._pace.retry_steps = 0
        self._reports.report(obstacle)
        return is_taken

    def _restore(self) -> None:
        """Load the selected snapshot, together with all other ranks.

        If any rank fails, all drop the snapshot and raise, so that the next start goes further back.
        """
        state, move, part = self._state, self._resizer.move, None
        if self._review.edit is not None:
            state = self._on_all_ranks(self._as_in_snapshot)
        if move is not None:
            part = move.fetch(self._on_all_ranks(partial(move.plan, state)))

        def load() -> None:
            with (
                closing(self._snapshots.uploads()) as uploads,
                self.verifier.checking_loaders(is_edited=self._review.edit is not None),
            ):
                if part is None:
                    state.restore(*self._snapshots.blobs(), uploads.copy)
                else:
                    state.restore_resharded(part, uploads.copy)

        self._on_all_ranks(load)
        if self._loader is not None:
            self._refuse(self._review.check_loaded())

    def _as_in_snapshot(self) -> State:
        models = self._review.saved_models()
        return self._state if models is None else self._state.with_modules(models)

    def _on_all_ranks(self, work: Callable[[], T]) -> T:
        """Return the result of a part of loading, or give the snapshot up if that fails on any rank."""
        results, problems = [], []
        try:
            results.append(work())
        except Exception as error:
            kind = "" if isinstance(error, DistroMLError) else f"{type(error).__name__}: "
            problems.append((self.rank_info.rank, f"{kind}{error}"))
        for rank, problem in self._peers.agree(problems, _first):
            self._load_failed(rank, problem)
        return results[0]

    def _load_failed(self, rank: int, problem: str) -> NoReturn:
        has_older = self._loader is not None and self._loader.has_older(self._step)
        self._refuse_state(problem, has_older=has_older)
        self._snapshots.clear()
        self.distrust()
        self._peers.barrier()
        raise DistroMLError(
            f"DistroML cannot load its snapshot on rank {rank} ({problem}). {GIVES_WAY}"
        )


def _first(problems: list[list[tuple[int, str]]]) -> list[tuple[int, str]]:
    return min(filter(None, problems), default=[])
