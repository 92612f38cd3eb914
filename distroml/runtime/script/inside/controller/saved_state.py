"""A ``Training`` for one generation of ranks that recover in place. The loss of a rank ends it, but not the script."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from distroml.model.layout.checks import Check, Fallback, fallback_after
from distroml.model.layout.obstacles import GivenUp, NoReplay, NoSnapshot, NotResumed, Obstacle
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.restore.replay.collectives.peers import Peers
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.script.inside.restore.rollback.files.keeper import Files, Saved
from distroml.runtime.script.inside.restore.rollback.kept.loading import Loader
from distroml.runtime.script.inside.restore.rollback.network.links import Card, Links
from distroml.runtime.script.inside.restore.rollback.network.peers import Meeting
from distroml.runtime.script.inside.restore.rollback.notes import Notes
from distroml.runtime.script.inside.restore.rollback.pace import Pace
from distroml.runtime.script.inside.restore.rollback.plans import RankInfo
from distroml.runtime.script.inside.restore.rollback.training import (
    Reports,
    Training,
    begin,
    report,
)
from distroml.runtime.script.inside.state.edits.places import Places
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

MAX_WARNINGS: Final = 4
_RISKS_TO_SURVIVORS: Final = ("replicas", "collectives")
"""The sources of ``log.at_risk`` that leave a snapshot complete."""
_DIFFERENCES: Final = (
    (Check.RANKS, NoReplay.RANKS_DIFFER, NotResumed.RANKS_DIFFERED),
    (Check.REPLAY, GivenUp.REPLAY_DIFFERS, NotResumed.REPLAY_DIFFERED),
)
"""The checks of a replay, each with the obstacle by which it fails, and the one that then speaks against snapshots."""


def connect(group: RankGroup, reports: Reports) -> SnapshotsInReplay | None:
    """Return the snapshots of the ranks of ``group``, or None if any of them can take none. All ranks call this."""
    meeting = _Generation(group)
    try:
        training = begin(None, make=partial(SnapshotsInReplay, meeting, reports))
    except (CollectiveBroken, OSError) as error:
        meeting.abort(str(error))
        if not group.broken:  # else the next generation tries again
            reports.report(NoSnapshot.NOT_SET_UP(error=str(error)))
        return None
    if isinstance(training, SnapshotsInReplay):
        return training
    report(None)  # survivors are at no risk
    reports.report(NoSnapshot.NO_KEEPER())
    meeting.decline()
    return None


class QuietReports(Reports):
    """Leaves the reports on steps and protection to the session, and warns only of what the state directory lacks."""

    def __init__(self) -> None:
        self._said: set[Obstacle] = set()

    def begins(self, completed: Callable[[], int], *, is_resumed: bool) -> None:
        if is_resumed:
            log.rank().loop_resumes(completed())

    def stepped(self, step: int) -> None:
        """Do nothing: the session counts the steps that no failure can undo."""

    def ended(self) -> None:
        """Do nothing: the session protects the script until its exit."""

    def snapshot_taken(self, pace: Pace, rereading_s: float) -> None:
        """Do nothing: a failure loses no step, whatever the interval."""

    def await_saves(self) -> None:
        log.rank().keep_saves()

    def is_at_risk(self) -> bool:
        if is_at_risk := log.rank().is_at_risk(*_RISKS_TO_SURVIVORS):
            self.report(NoSnapshot.PART_NOT_COPIED())
        return is_at_risk

    def report(self, obstacle: Obstacle | None) -> None:
        if obstacle and obstacle not in self._said and len(self._said) < MAX_WARNINGS:
            self._said.add(obstacle)
            say(f"distroml: the script's newer state is not kept: {obstacle}")


class _Generation:
    """The ``Meeting`` of the ranks of ``group``. Their links end with it, so none waits for a lost rank."""

    def __init__(self, group: RankGroup) -> None:
        self._group, self._peers = group, Peers(group.sub(group.ranks, "snapshots"))
        self._links: Links | None = None

    def cards(self, links: Links) -> dict[int, Card]:
        self._links = links
        self._group.accompany(lambda: self.abort(self._group.broken or ""))
        if not all(rows := self._peers.gather(pickle.dumps(links.card))):
            raise CollectiveBroken(f"rank {rows.index(b'')} takes none")
        return dict(enumerate(map(pickle.loads, rows)))

    def decline(self) -> None:
        """Tell the ranks that wait in ``cards`` that this one has none."""
        with suppress(CollectiveBroken):
            self._peers.gather(b"")

    def abort(self, reason: str) -> None:
        if self._links is None:
            self.decline()
        else:
            self._links.abort(reason)

    def timeouts_s(self) -> list[float]:
        return session.timeouts_s()


class _SetupFiles(Files):
    """Rewinds the logs and undoes a restart's setup. An undo log of training would lack what newcomers have done."""

    def capture(self) -> Saved:
        saved = super().capture()
        self._recorder.begin_interval(None)
        return saved

    def roll_back(self, saved: Saved, step: int, places: Places | None = None) -> None:
        super().roll_back(saved, step, places or Places())


class SnapshotsInReplay(Training):
    """The snapshots that the ranks of one generation take for a state directory, or for another number of ranks.

    After a recovery, they all make a new one, and call ``take_over`` in place of ``recover``.
    """

    def __init__(
        self,
        meeting: Meeting,
        reports: Reports,
        directory: Path,
        rank_info: RankInfo,
        every: int | None,
    ) -> None:
        super().__init__(directory, rank_info, every, meeting)
        self._reports = reports
        if recorder := log.rank().undo_log(rank_info.generation):
            self._files = _SetupFiles(recorder, self.agree, rank_info)
            self._keep_tallies()

    @property
    def is_on_request(self) -> bool:
        """Whether no snapshot is taken unless the writer asks for one."""
        is_wanted = self._keeping is not None and not self._keeping.terms.only_on_request
        return not (is_wanted or self.may_resize)

    def take_over(self) -> None:
        """Find the last generation's snapshot, which stays until this one has a newer."""
        label, _ = self._snapshots.recover()
        self._repeats.inherit(self._known_notes(label), has_snapshot=False)
        self.verifier.watch_loaders()
        self.verifier.recover(None)
        self.write_notes()

    def resume(self, step: int, position: object = None) -> int:
        step = super().resume(step, position)
        if self.is_on_request and self.is_from_store:
            self._snapshots.clear()
        return step

    def after(self, completed: int, position: object = None, *, is_due: bool = False) -> None:
        if self.is_on_request:
            self._pace.due_step, is_due = log.LAST_STEP, False
        super().after(completed, position, is_due=is_due)

    def abort(self, reason: str) -> None:
        """Make all ranks take no more snapshots. The last one stays. Any thread may call this."""
        self._snapshots.network.links.abort(reason)

    @contextmanager
    def unless_late(self) -> Iterator[None]:
        """Skip the rest of the block, and all later snapshots, if a rank is late or lost."""
        try:
            yield
        except CollectiveBroken as error:
            self._has_given_up = True
            self._end_checks()
            self.abort(str(error))
            if self._snapshots.network.has_timed_out:
                self._reports.report(NoSnapshot.ABSENT_RANK())

    def _why_suspect(self, known: Notes, loader: Loader | None) -> Obstacle | None:
        given_up = self.rank_info.given_up
        for check, cause, objection in _DIFFERENCES:
            if given_up is None or not given_up.is_a(cause):
                continue
            if fallback_after(check, has_save=self.rank_info.has_save) is Fallback.OWN_CHECKPOINT:
                known.resumed_step = 0  # so that all kept states give way too
                return objection()
            self.say(
                "the script has no save of its own; from a snapshot, its result may differ from an undisturbed run's"
            )
        return super()._why_suspect(known, loader)
