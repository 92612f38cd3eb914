"""The working directory of a run, as each of its workers uses it: prepare, watch, and then pause or finish."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable

from distroml.errors import DistroMLError
from distroml.runtime.control.console import say
from distroml.runtime.control.link import ControlLink
from distroml.runtime.control.meetings import LARGEST_VALUE, BarrierTimeout
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.folder.code import shipped
from distroml.runtime.folder.layout import Check, locked
from distroml.runtime.folder.ledger import Ledger, load
from distroml.runtime.folder.restoring import Restorer
from distroml.runtime.folder.site import Site
from distroml.runtime.folder.watching import RETRY_S, Watch
from distroml.runtime.folder.writers import OwnWriter, Scripts, Status, Writers
from distroml.trees import is_within

CHECK_S = 0.1
FINISH_S = 90.0
"""How long the last files of a job wait for a disk or store that fails."""
FAILED_S = 3.0
"""How long the news of a failure waits for the files that may explain it."""


class Folder:
    """The workers of a node share the directory; the first of them prepares it, and the last one finishes it.

    Raises:
        InvalidSpec: ``keep`` has an invalid pattern.
    """

    def __init__(self, plan: WorkerPlan, link: ControlLink) -> None:
        self._site = Site(plan, link)
        self._join: Join | None = None
        self._watch: Watch | None = None
        self.path = self._site.run.files
        self.code: frozenset[str] = frozenset()
        """Paths of the shipped files."""
        self.saved = False
        """Whether earlier scripts have left something to resume from; the same for all ranks."""
        self._written: frozenset[str] = frozenset()

    def prepare(self, join: Join, check: Check) -> None:
        """Return when the directories of all ranks have the code, and the same whole version of all that scripts wrote.

        Called by every rank of the generation, once no script of an earlier one writes on its node.

        Raises:
            NotMet: the generation is over.
            StoreError: code or files cannot be brought here.
            OSError: they cannot be written.
        """
        self.pause()
        site, self._join, self._watch = self._site, join, None
        if not self.code:
            site.code = shipped(site.plan, site.link, check)
            self.code = frozenset(site.code)
        if join.local_rank == 0:
            with self._turn(check):
                restorer = Restorer(site, join, check)
                restorer.judge()
                if join.node_count > 1:
                    self._agree(restorer, check)
                elif not restorer.go_on_alone():
                    restorer.take_union(restorer.commit())
        elif join.node_count > 1:
            self._agree(None, check)
        if join.node_count == 1 < join.world_size:
            self._meet(check, ready=0)
        ledger = load(site.run)
        self.saved, self._written = ledger.saved, frozenset({*ledger.entries, *ledger.unkept})

    def is_only_shipped(self, path: str) -> bool:
        """Whether a file or directory came with the code, and earlier scripts have written nothing to it."""
        is_shipped = any(is_within(one, path) for one in self.code)
        return is_shipped and not any(is_within(one, path) for one in self._written)

    def watch(self, join: Join, pid: int, stepped_s: Callable[[], float | None]) -> None:
        """Keep what is written from now on, in the background.

        Args:
            pid: of this worker's script.
            stepped_s: when (monotonic) it made its last step, never later than that; None: it is not known to have made one.
        """
        if self._watch is not None:
            self._watch.stop()
        writer = OwnWriter(self._site.run.writers, join, pid, stepped_s)
        self._watch = Watch(self._site, join.generation, writer)

    def pause(self) -> None:
        """The script has died or is about to be killed: a file that is closed from now on may be half written."""
        self._end_watch(Status.INTERRUPTED)

    def finish(
        self, check: Check, *, whole: bool = True, stopped: bool = False, asked_ns: int = 0
    ) -> None:
        """The script has ended for good. For the last one of the node this returns when its files are committed.

        If they cannot be, the job's log says so and the directory stays.

        Args:
            whole: it ended by itself, not by a signal.
            stopped: it was asked to.
            asked_ns: when that was (Unix time), if it then ended without an error.
        """
        by_itself = Status.STOPPED if stopped else Status.DONE
        self._end_watch(by_itself if whole else Status.TERMINATED, asked_ns)
        site, join = self._site, self._join
        if join is None:
            return
        writers = Writers(site.run.writers, join.generation, join.local_world_size)
        if not writers.have_reached(Status.TERMINATED):
            return
        scripts = writers.ending() or Scripts.FAILED
        ends_s = time.monotonic() + FINISH_S
        while True:
            try:
                ledger = self._commit(join, scripts, check)
                if not ledger.unkept:
                    self._leave(stays=scripts is not Scripts.DONE and self._has_doubts(ledger))
                    return
                if not ledger.has_room(ledger.unkept):  # unlike a full disk, this is permanent
                    break
            except (DistroMLError, OSError) as error:
                site.say_uncommitted(error)
            if time.monotonic() >= ends_s:
                break
            time.sleep(RETRY_S)
            check()
        self._leave(stays=True)

    def leave_failed(self) -> None:
        """The script has failed, and the job may end with that: commit what is whole, if that does not take long."""
        self.pause()
        ends_s = time.monotonic() + FAILED_S

        def check() -> None:
            if time.monotonic() >= ends_s:
                raise TimeoutError

        if self._join is not None:
            stays = True
            with contextlib.suppress(DistroMLError, OSError):
                stays = self._has_doubts(self._commit(self._join, Scripts.FAILED, check))
            self._leave(stays=stays, unless=", unless it starts again")

    def _has_doubts(self, ledger: Ledger) -> bool:
        return self._site.keeper(ledger).has_doubts

    def _leave(self, *, stays: bool, unless: str = "") -> None:
        """Whether a save is whole is only inferred, so the end of a job deletes nothing that was not kept."""
        self._site.mark_only_copy(stays)
        if strays := self._site.run.strays():
            say(
                f"distroml: {', '.join(f'../{name}' for name in strays)}: outside of the working directory, so not among the "
                f"job's files. It stays in {self.path.parent} on node '{self._site.plan.node}' until the job is removed."
            )
        if stays:
            say(
                f"distroml: not all files could be kept. They stay in {self.path} on node '{self._site.plan.node}' until the "
                f"job is removed{unless}."
            )

    def _end_watch(self, status: Status, asked_ns: int = 0) -> None:
        if self._watch is not None:
            self._watch.writer.become(status, asked_ns)
            self._watch.stop()

    def _turn(self, check: Check) -> contextlib.AbstractContextManager[None]:
        """The lock, which a worker that only watches gives up when it is asked to."""
        run = self._site.run

        def ask() -> None:
            check()
            with contextlib.suppress(OSError):
                run.wanted.touch()

        return locked(run.lock, ask)

    def _commit(self, join: Join, scripts: Scripts, check: Check) -> Ledger:
        """Look once more, and commit."""
        site = self._site
        with self._turn(check):
            ledger = load(site.run)
            if ledger.generation != join.generation or not ledger.scripts:
                return ledger  # it is the next generation's by now
            site.keeper(ledger).look(scripts)
            site.store(ledger)
            offer = site.publisher.offer(ledger)
        site.publisher.publish(offer, join.generation, check)
        return ledger

    def _agree(self, restorer: Restorer | None, check: Check) -> None:
        """All nodes commit, and then all take what was committed; repeated if a late commit came
        between two of them."""
        (index,) = self._meet(check, committed=restorer.commit() if restorer else 0)
        for attempt in itertools.count():
            taken = restorer.take_union(index) if restorer else None
            # A barrier gives the largest value, so the smallest is asked for by its negative.
            values = {
                f"newest-{attempt}": taken or 0,
                f"oldest-{attempt}": -LARGEST_VALUE if taken is None else -taken,
            }
            index, oldest = self._meet(check, **values)
            if index == -oldest:
                return

    def _meet(self, check: Check, **values: int) -> list[int]:
        """Wait for all ranks at these barriers, however long they take: the coordinator decides what is too long."""
        meetings = self._site.link.meetings
        for name, value in values.items():
            meetings.arrive(f"folder-{name}", value)
        largest: list[int] = []
        while left := list(values)[len(largest) :]:
            check()
            with contextlib.suppress(BarrierTimeout):
                largest.append(meetings.wait(f"folder-{left[0]}", CHECK_S))
        return largest
