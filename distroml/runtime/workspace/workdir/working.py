"""A worker's handle on a run's managed working directory: restoring it, backing it up and committing it."""

from __future__ import annotations

import contextlib
import errno
import itertools
import time
from enum import Enum, auto

from distroml.common.backoff import Backoff
from distroml.errors import DistroMLError
from distroml.model.jobs.saved import STORE_WAIT_S, UnstoredKind
from distroml.model.trees import is_within
from distroml.runtime.control.messages import CannotKeep, Join, NeedCode, WorkerPlan
from distroml.runtime.control.worker_side.barriers import LARGEST_VALUE
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.file_requests import CommitQueued
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.workspace.workdir.arranging import arrange_code
from distroml.runtime.workspace.workdir.backup.capturing import MAX_FILES, TooManyFiles
from distroml.runtime.workspace.workdir.backup.ledger import load, store
from distroml.runtime.workspace.workdir.backup.notices import log_set_aside
from distroml.runtime.workspace.workdir.backup.publishing import Offer, offer_of
from distroml.runtime.workspace.workdir.backup.stored import StoredFile, stored_files
from distroml.runtime.workspace.workdir.backup.watching import RETRY_S, Watch
from distroml.runtime.workspace.workdir.code import fetching, shipped
from distroml.runtime.workspace.workdir.detection.writers import OwnWriter, Status, Writers
from distroml.runtime.workspace.workdir.interface import CHECK_S, WorkingDirectory
from distroml.runtime.workspace.workdir.layout import Check, locked
from distroml.runtime.workspace.workdir.restoring import Restart, Restorer
from distroml.runtime.workspace.workdir.site import WorkdirContext

FINISH_S = 90.0
"""How long the worker of a stopped or failed script retries its final commit if a disk or store fails."""
RETRY = Backoff(first_s=RETRY_S, limit_s=10.0)
FAILED_S = 3.0
"""How long a failure report is delayed to commit the files that may explain it."""
_FIRST = Restart()


class _CommitOutcome(Enum):
    """How much of the exited scripts' output is committed."""

    ALL = auto()
    SOME = auto()
    QUEUED = auto()
    """The agent has queued the commit and is retrying it."""
    STALE = auto()
    """Earlier files are committed, but the newest are not."""


class Folder(WorkingDirectory):
    """A run's managed working directory, which is backed up continuously and restored after failures.

    A node's workers share the directory. Local rank 0 prepares it, and the last worker to finish commits it.

    Raises:
        InvalidSpec: ``keep`` has an invalid pattern.
    """

    def __init__(self, plan: WorkerPlan, link: ControlLink) -> None:
        self._site = WorkdirContext(plan, link)
        super().__init__(link, self._site.run.files, self._site.run.originals)
        self._join: Join | None = None
        self._watch: Watch | None = None
        self._whole_offer: Offer | None = None
        """The last commit that was tried after the script's end, if it has all files."""
        self._own: frozenset[str] = frozenset()
        self._inherited: frozenset[str] = frozenset()

    def prepare(self, join: Join, check: Check, restart: Restart = _FIRST) -> None:
        """Block until every rank's directory has the job's code and a consistent snapshot of the scripts' files.

        Called by every rank of the generation, once no script of an earlier one writes on its node.

        Raises:
            NotMet: the generation is over.
            StoreError: code or files cannot be fetched.
            OSError: the files cannot be written.
        """
        self.pause()
        site, self._join, self._watch = self._site, join, None
        site.versions.expects_saves = True
        self._learn_code(check)
        if join.local_rank == 0:
            with self._turn(check):
                restorer = Restorer(site, join, restart, check)
                restorer.judge()
                if join.node_count > 1:
                    self._agree(restorer, check)
                    restorer.start_clock()
                elif not restorer.resume_locally():
                    restorer.take_union(restorer.commit())
        elif join.node_count > 1:
            self._agree(None, check)
        if join.node_count == 1 < join.world_size:
            self._meet(check, ready=0)
        ledger = load(site.run)
        self.saved, self._own = ledger.saved, frozenset(ledger.own)
        self._inherited = frozenset(ledger.entries.keys() - self._own)

    def prepare_spare(self, check: Check) -> None:
        """Unpack the code if the directory is empty. The files of the job's scripts arrive only with a rank.

        Raises:
            StoreError, OSError: as for ``prepare``.
        """
        site = self._site
        self._learn_code(check)
        if site.run.ledger.exists():
            return  # a rank's worker may hold the lock for as long as its script runs
        with locked(site.run.lock, check):
            ledger = load(site.run)
            if not ledger.generation and not any(site.run.files.iterdir()):
                ledger.settled = fetching(
                    lambda: arrange_code(site, ledger, check),
                    lambda: site.link.supply.files(NeedCode(), check),
                )
                store(site.run, ledger)

    def _learn_code(self, check: Check) -> None:
        if not self.code:
            self._site.code = shipped(self._site.plan, self._site.link, check)
            self.code = frozenset(self._site.code)

    def is_foreign(self, path: str) -> bool:
        """Return whether a path came with the code or from another job, and this job has written nothing there."""
        came = any(is_within(file, path) for file in (*self.code, *self._inherited))
        return came and not any(is_within(file, path) for file in self._own)

    def stored_files(self) -> list[StoredFile]:
        """Return the newest files that may be saves and would survive the loss of this node."""
        return stored_files(self._site.run)

    def watch(self, join: Join, pid: int) -> None:
        """Start backing up the directory in the background; ``pid`` identifies this worker's script."""
        if self._watch is not None:
            self._watch.stop()
        writer = OwnWriter(self._site.run.writers, join, pid)
        self._watch = Watch(self._site, join.generation, writer)

    def pause(self) -> None:
        """Stop the backup because the script has died or will be killed, so closed files may be half written."""
        self._end_watch(Status.INTERRUPTED)

    def finish(
        self, check: Check, *, whole: bool = True, stopped: bool = False, asked_ns: int = 0
    ) -> None:
        """Record the script's final exit; if it was the last on the node, commit the files and wait.

        If the files cannot be committed, this returns once the replicated log records that, which stops the job from
        completing. The directory is then preserved.

        Args:
            whole: whether the script exited by itself rather than by a signal.
            stopped: whether the script was asked to stop.
            asked_ns: the Unix time of the stop request, if the script then exited without an error.
        """
        by_itself = Status.STOPPED if stopped else Status.DONE
        self._end_watch(by_itself if whole else Status.TERMINATED, asked_ns)
        site, join = self._site, self._join
        if join is None:
            return
        writers = Writers(site.run.writers, join.generation, join.local_world_size)
        if not writers.have_reached(Status.TERMINATED):
            return
        is_result = writers.have_reached(Status.DONE)
        site.versions.expects_saves = not is_result
        outcome = self._commit_with_retries(join, check, is_result=is_result)
        if outcome in (_CommitOutcome.SOME, _CommitOutcome.QUEUED) and (
            left_out := sorted(load(site.run).left_out)
        ):
            problem = f"{', '.join(left_out)} would exceed the limit of {MAX_FILES:,} files"
            self._report(join, UnstoredKind.LEFT_OUT, problem, check)
        self._leave(outcome)

    def _commit_with_retries(self, join: Join, check: Check, *, is_result: bool) -> _CommitOutcome:
        """Retry the final commit until it succeeds, times out or has too many files. If ``is_result``, also stop once
        the agent has queued it.
        """
        began_s, limit_s, outcome = time.monotonic(), FINISH_S, _CommitOutcome.ALL
        for failures in itertools.count(1):
            try:
                return self._commit(
                    join,
                    check,
                    is_final=True,
                    sets_aside=True,
                    is_result=is_result,
                    is_retry=failures > 1,
                )
            except CommitQueued as error:
                if is_result:
                    say(f"distroml: the job completes once its files are stored: {error}")
                    return _CommitOutcome.QUEUED
                self._site.log_uncommitted(error)
                outcome = _CommitOutcome.QUEUED
            except (DistroMLError, OSError) as error:
                self._site.log_uncommitted(error)
                if (
                    outcome is not _CommitOutcome.STALE
                    and self._report_error(join, error, check)
                    and is_result
                ):
                    limit_s = STORE_WAIT_S
                outcome = _CommitOutcome.STALE
                if isinstance(error, TooManyFiles):
                    break
            if time.monotonic() - began_s >= limit_s:
                break
            retry_at_s = time.monotonic() + RETRY.pause_s(failures)
            while time.monotonic() < retry_at_s:
                time.sleep(CHECK_S)
                check()
        return outcome

    def _report_error(self, join: Join, error: Exception, check: Check) -> bool:
        kind = UnstoredKind.OVER_LIMIT if isinstance(error, TooManyFiles) else UnstoredKind.BLOCKED
        return self._report(join, kind, getattr(error, "strerror", "") or str(error), check)

    def _report(self, join: Join, kind: UnstoredKind, problem: str, check: Check) -> bool:
        """Record in the replicated log that files are not stored; return False if it cannot be, as during an upgrade."""
        request = CannotKeep(
            generation=join.generation,
            since=load(self._site.run).since,
            sequence=time.monotonic_ns(),
            kind=kind,
            problem=problem,
        )
        return self._site.link.supply.files(request, check).is_noted

    def leave_failed(
        self, *, by_itself: bool, was_killed: bool = False, waiting: Check | None = None
    ) -> None:
        """Try briefly to commit the files of a failed script, since the failure may end the job.

        Args:
            by_itself: whether the script failed on its own, rather than because another rank was lost.
            was_killed: whether a signal killed the script.
            waiting: called while waiting. If given, the timeout is ``FINISH_S`` instead of ``FAILED_S``.
        """
        self._end_watch(Status.FAILED if by_itself and not was_killed else Status.INTERRUPTED)
        ends_s = time.monotonic() + (FINISH_S if waiting else FAILED_S)

        def check() -> None:
            if waiting:
                waiting()
            if time.monotonic() >= ends_s:
                raise TimeoutError

        if (join := self._join) is None:
            return
        outcome = _CommitOutcome.STALE
        try:
            outcome = self._commit(
                join, check, is_final=join.local_world_size == 1, sets_aside=by_itself
            )
        except CommitQueued:
            outcome = _CommitOutcome.QUEUED
        except TimeoutError:
            pass  # the agent continues the commit if it has received it
        except (DistroMLError, OSError) as error:
            with contextlib.suppress(DistroMLError, OSError):
                self._report_error(join, error, check)
        self._leave(outcome, unless=", unless it starts again")

    def _leave(self, outcome: _CommitOutcome, unless: str = "") -> None:
        """Protect uncommitted files from cleanup at the end of the job, and log where they remain."""
        if outcome is _CommitOutcome.ALL:
            self._site.run.unmark_only_copy()
        else:
            self._site.mark_only_copy(
                until=None if outcome is _CommitOutcome.SOME else self._whole_offer
            )
        if strays := self._site.run.strays():
            say(
                f"distroml: {', '.join(f'../{name}' for name in strays)}: outside of the working directory, so not among the "
                f"job's files. It stays in {self.path.parent} on node '{self._site.plan.node}' until the job is removed."
            )
        if outcome is _CommitOutcome.QUEUED:
            say(
                f"distroml: node '{self._site.plan.node}' keeps trying to store the files. Until then they are in {self.path}."
            )
        elif outcome is not _CommitOutcome.ALL:
            say(
                f"distroml: not all files could be kept. They stay in {self.path} on node '{self._site.plan.node}' until the "
                f"job is removed{unless}."
            )

    def _end_watch(self, status: Status, asked_ns: int = 0) -> None:
        if self._watch is not None:
            self._watch.writer.become(status, asked_ns)
            self._watch.stop()

    def _turn(self, check: Check) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that acquires the directory's lock, asking a watching worker to release it."""
        run = self._site.run

        def ask() -> None:
            check()
            with contextlib.suppress(OSError):
                run.wanted.touch()

        return locked(run.lock, ask)

    def _commit(
        self,
        join: Join,
        check: Check,
        *,
        is_final: bool,
        sets_aside: bool,
        is_result: bool = False,
        is_retry: bool = False,
    ) -> _CommitOutcome:
        """Scan the directory once more, commit it, and return how much was committed.

        Args:
            is_final: whether all scripts on the node have stopped writing.
            sets_aside: commit the files of an interrupted save as displaced files.
            is_result: whether all scripts on the node have succeeded.
            is_retry: whether earlier files were already offered, so there is nothing to commit without the newest.
        """
        site, self._whole_offer = self._site, None
        with self._turn(check):
            ledger = load(site.run)
            if ledger.generation != join.generation or not ledger.scripts:
                return _CommitOutcome.ALL  # the next generation owns the directory now
            copier = site.copier(ledger)
            assessment = copier.assess()
            has_all = not assessment.doubt and copier.snapshot_after_exit(
                assessment, is_final=is_final
            )
            if assessment.doubt and sets_aside:
                finished = copier.exports(assessment)
                has_all = site.aside.copy(assessment.changes.files, ledger, finished)
                say(f"distroml: the script ended in the middle of a save: {assessment.doubt}")
                log_set_aside(assessment.changes.files, site.plan.job_id)
            site.aside.gather(ledger)
            ledger.versions = site.publisher.needed(ledger)
            store(site.run, ledger)
            offer = offer_of(ledger)
            omits_some = bool(ledger.left_out) or copier.finder.has_skipped
            self._whole_offer = offer if has_all and not omits_some else None
            site.mark_only_copy(until=self._whole_offer)  # the job may end during the commit
        if copier.problem is not None or (is_result and not has_all):
            if not is_retry:
                with contextlib.suppress(CommitQueued):
                    site.publisher.publish(offer, join.generation, check)
            raise copier.problem or OSError(errno.EBUSY, "another process keeps changing them")
        site.publisher.publish(offer, join.generation, check, is_final=True, is_result=is_result)
        if assessment.doubt:
            has_all &= site.aside.is_committed(ledger, site.publisher.committed)
        if is_final:
            site.aside.drop_committed(ledger, site.publisher.committed)
        return _CommitOutcome.ALL if has_all and not omits_some else _CommitOutcome.SOME

    def _agree(self, restorer: Restorer | None, check: Check) -> None:
        """Have all nodes commit and then restore the merged result, repeating until all saw the same commits."""
        (index,) = self._meet(check, committed=restorer.commit() if restorer else 0)
        for attempt in itertools.count():
            taken = restorer.take_union(index) if restorer else None
            # A barrier returns the maximum, so the minimum is computed from negated values.
            values = {
                f"newest-{attempt}": taken or 0,
                f"oldest-{attempt}": -LARGEST_VALUE if taken is None else -taken,
            }
            index, oldest = self._meet(check, **values)
            if index == -oldest:
                return
