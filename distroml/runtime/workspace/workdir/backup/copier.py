"""Scans a working directory and takes directory snapshots at times when no save is in progress."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection
from functools import partial

from distroml.model import Basis
from distroml.runtime.workspace.workdir.backup.capturing import Capturer
from distroml.runtime.workspace.workdir.backup.ledger import Ledger
from distroml.runtime.workspace.workdir.backup.notices import Notices
from distroml.runtime.workspace.workdir.backup.recording import Recorder
from distroml.runtime.workspace.workdir.backup.versions import Versions
from distroml.runtime.workspace.workdir.detection import evidence, names, saves
from distroml.runtime.workspace.workdir.detection.boundaries import Boundaries, Ranks
from distroml.runtime.workspace.workdir.detection.changes import ChangeFinder, Changes, age_s
from distroml.runtime.workspace.workdir.detection.evidence import ExitAssessment
from distroml.runtime.workspace.workdir.detection.pauses import MIN_PAUSE_S, Pauses
from distroml.runtime.workspace.workdir.detection.saves import (
    QUIET_S,
    SAVE_TIMEOUT_S,
    TORN_FILE_TIMEOUT_S,
)
from distroml.runtime.workspace.workdir.detection.scanning import Scanner
from distroml.runtime.workspace.workdir.detection.writers import Writers, runs
from distroml.runtime.workspace.workdir.merge import Entries

EVERY_S, BYTES_PER_S = 1.0, 1024**2
"""The minimum interval and maximum rate at which logs and memory-mapped files are copied between saves."""
SAVE_PARTS, ONGOING_PARTS = 10, 100
"""Minimum time between pauses of the ranks, as a multiple of the last pause: for saves, and for logs."""
SLOW_BYTES_PER_S = 20e6
STILL_S = 0.02
"""Delay before validating a capture of unpaused scripts, since an appended line may precede a rewrite."""
RETRY_S = 5.0
START_S, START_SAVES = 600.0, 2
"""The time, or number of saves, after which a script that reports no steps counts as successfully started.

One save is not enough, because it may be just the script's settings.
"""


class Snapshotter:
    """Decides when to snapshot a working directory, and adds the snapshots to its record (``ledger``).

    The caller is responsible for writing the ledger to disk.

    Args:
        pinned: files whose changes are never backed up.
    """

    def __init__(
        self,
        ledger: Ledger,
        scanner: Scanner,
        versions: Versions,
        writers: Writers,
        boundaries: Boundaries,
        pinned: Collection[str],
        notices: Notices,
    ) -> None:
        self._ledger, self._writers, self._boundaries = ledger, writers, boundaries
        self._notices = notices
        self.finder = ChangeFinder(ledger, scanner, versions, pinned, notices)
        self.capturer = Capturer(ledger, scanner, versions, notices)
        self.recorder = Recorder(ledger)
        self._pauses = Pauses()
        self._ongoing_due_s = self._hold_due_s = self._retry_s = 0.0
        self._every_s = EVERY_S
        self._kept_checkpoints = 0
        self._skipped: frozenset[str] = frozenset()
        """The directories of unfinished distributed checkpoints that the last snapshot of a save skipped."""
        self.has_unkept_save = False
        self.settled_ns = 0
        """The time up to which every completed save is either in the newest snapshot or will not be captured."""
        self.is_waiting = False
        """Whether a recent save is expected to be captured soon."""
        self.problem: OSError | None = None
        """The error of the last capture, if it failed."""

    def look(self) -> None:
        """Scan the directory once; if a snapshot is due, take it or ask the ranks to pause at a step boundary."""
        # Read the ranks before scanning: later steps prove nothing about files that the scan missed.
        ranks, now_s = self._living_ranks(), time.monotonic()
        needs_hold = False
        try:
            changes = self.finder.find(self._to_skip(ranks))
            self.finder.probe(changes, ranks, self._writers)
            self._note(changes, ranks, now_s)
            if self._is_due(changes, ranks, now_s) and not self._keep(changes, ranks, now_s):
                may_hold = bool(ranks.training) and not ranks.are_held and now_s >= self._hold_due_s
                needs_hold = may_hold and not self._is_written_elsewhere(changes, ranks, now_s)
            if (
                not self.has_unkept_save
                or self.problem
                or evidence.awaits_declaration(self._ledger, ranks)
            ):
                self.settled_ns = ranks.saved_ns
        finally:
            if not needs_hold:
                self._boundaries.release(ranks)
        if needs_hold and (
            ranks.declares or not all(process.hold_at > process.steps for process in ranks.training)
        ):
            self._boundaries.release(ranks)
            self._boundaries.ask(self._boundaries.read(), self._stride(changes, now_s))

    def assess(self) -> ExitAssessment:
        """Determine whether the scripts, which have stopped, were in the middle of a save."""
        return evidence.assess(self._ledger, self.finder, self._boundaries.read(), self._writers)

    def exports(self, left: ExitAssessment) -> list[str]:
        """Return the changed files in ``left``, the result of ``assess``, that the scripts had finished."""
        ranks = self._boundaries.read()
        return evidence.exports(self._ledger, self.finder, left, ranks, self._writers)

    def snapshot_after_exit(self, left: ExitAssessment, *, is_final: bool = True) -> bool:
        """Snapshot the files that the stopped scripts left behind; return whether that succeeded.

        Args:
            left: the result of ``assess``.
            is_final: whether all scripts on the node have exited.
        """
        ranks, now_s, changes = self._boundaries.read(), time.monotonic(), left.changes
        if changes:
            entries = self._capture(partial(self.capturer.capture, changes))
            if entries is None and self.problem is None and is_final:  # a directory was left out
                changes = self.finder.find()
                entries = self._capture(partial(self.capturer.capture, changes))
            if entries is None:
                return False
            self.recorder.record(changes, entries, left.basis, ranks, now_s)
        self.recorder.prolong(ranks, now_s)
        self.recorder.end(in_order=left.basis is Basis.END, is_final=is_final)
        return True

    def _living_ranks(self) -> Ranks:
        began_s, ranks = time.monotonic(), self._boundaries.gather()
        if any(process.waits_at for process in ranks.processes) and not ranks.are_held:
            self._hold_due_s = time.monotonic() + SAVE_PARTS * (time.monotonic() - began_s)
        ended = [process for process in ranks.processes if not runs(process.pid)]
        if ended and self._writers.are_healthy():  # such as the first program of a shell script
            self._boundaries.forget(ended)
            return ranks._replace(
                processes=tuple(process for process in ranks.processes if process not in ended)
            )
        return ranks

    def _to_skip(self, ranks: Ranks) -> frozenset[str]:
        """Return the directories of unfinished checkpoints to skip, so that an earlier one can be captured.

        If saves overlap, some checkpoint is always unfinished.
        """
        unfinished = frozenset(
            found.path if (found := names.numbered(path)) else path for path in ranks.checkpointing
        )
        is_due = ranks.checkpoints > self._kept_checkpoints or unfinished <= self._skipped
        return unfinished if is_due and "." not in unfinished else frozenset()

    def _awaits_checkpoint(self, changes: Changes, ranks: Ranks) -> bool:
        """Return whether the changes may belong to an unfinished distributed checkpoint.

        An example is the deletion of the previous checkpoint.
        """
        if not (ranks.checkpointing and changes.has_save):
            return False
        return not changes.skipped or ranks.checkpoints <= self._kept_checkpoints

    def _note(self, changes: Changes, ranks: Ranks, now_s: float) -> None:
        self.has_unkept_save = changes.has_save
        self.is_waiting = changes.has_save and changes.quiet_s <= QUIET_S
        if changes.has_save:
            # A stall in a constantly rewritten file is no evidence of a pause between saves.
            is_stall = bool(changes.open) and changes.open <= self._ledger.closed.keys()
            self._pauses.see(now_s, 0.0 if is_stall else changes.pause_s, changes.saved_ns)
        else:
            self._pauses.settle()
            # Do not extend the snapshot while logs or mapped files are uncopied: a restore would combine their stale
            # copies with other nodes' newer saves.
            self.recorder.prolong(ranks, now_s, lasts=not changes or self._ledger.node_count == 1)
        is_late = now_s - self._ledger.began_s >= START_S
        if ranks.training or is_late or self.recorder.save_count >= START_SAVES:
            self.recorder.drop_fallback()

    def _is_due(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        if ranks.declares:
            return True
        if now_s < self._retry_s or self._awaits_checkpoint(changes, ranks):
            return False
        if changes.has_save and evidence.unfinished(self._ledger, changes, ranks):
            return now_s - self._ledger.began_s >= TORN_FILE_TIMEOUT_S
        if changes.has_save:
            return not evidence.awaits_declaration(self._ledger, ranks)
        if self.recorder.shares_maps(changes) and age_s(ranks.passed_ns) < QUIET_S:
            return True  # _stride limits the frequency
        return bool(changes) and (now_s >= self._ongoing_due_s or ranks.are_held)

    def _is_overdue(self, now_s: float) -> bool:
        return self._pauses.waited_s(now_s) >= SAVE_TIMEOUT_S

    def _is_written_elsewhere(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        """Return whether another thread or process appears to be saving, so step boundaries prove nothing."""
        if self._is_overdue(now_s):
            return False
        if changes.is_being_saved(ranks):
            return True
        is_over = changes.saved_ns < ranks.saved_ns
        return not is_over and bool(evidence.unfilled_directory(self._ledger, changes))

    # --- deciding when to take a snapshot ---

    def _keep(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        """Take a directory snapshot if no save appears to be in progress; return whether one was taken."""
        ledger = self._ledger
        if ranks.declares:
            return ranks.have_all_declared and self._take(changes, Basis.DECLARATION, ranks, now_s)
        # A memory-mapped file can change without its timestamp changing.
        changed_ns = changes.changed_ns if ledger.in_place.isdisjoint(changes.ongoing) else math.inf
        if changed_ns < ledger.accepted_ns:
            return self._take(changes, ledger.accepted, ranks, now_s)
        if self._is_written_elsewhere(changes, ranks, now_s):
            return False
        if ranks.are_held or changed_ns < ranks.passed_ns:
            return self._keep_at_boundary(changes, ranks, now_s)
        if not changes.has_save:
            is_training = age_s(ranks.passed_ns) < QUIET_S
            return not is_training and self._take(changes, Basis.PAUSE, ranks, now_s)
        return not ranks.checkpointing and self._keep_after_pause(changes, ranks, now_s)

    def _keep_at_boundary(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        basis = Basis.PAUSE if changes.is_being_saved(ranks) else Basis.STEP
        # Writers that are not held at step boundaries, such as loaders filling a cache, may never pause.
        is_busy = ranks.are_held and self._pauses.waited_s(now_s) >= QUIET_S
        if is_busy and all(age_s(self._ledger.opened[path]) < MIN_PAUSE_S for path in changes.open):
            return self._take(changes, basis, ranks, now_s, is_busy=True)
        return not changes.open and self._take(changes, basis, ranks, now_s)

    def _keep_after_pause(self, changes: Changes, ranks: Ranks, now_s: float) -> bool:
        ledger, quiet_s = self._ledger, changes.quiet_s
        # Boundaries are better, unless steps have continued for long without one that could be used.
        has_stepped = ranks.steps > ledger.versions[-1].moment.last_step + 1
        by_pauses = not ranks.training or (has_stepped and self._is_overdue(now_s))
        needed_s = self._pauses.needed_s(now_s) if by_pauses else QUIET_S
        if by_pauses and self._is_overdue(now_s) and self._never_closes_all(changes):
            changes.omit_open()
            needed_s = 0
        if needed_s == 0:
            return self._take(changes, Basis.PAUSE, ranks, now_s, is_busy=True)
        since_ns = max(ranks.passed_ns, ledger.accepted_ns)
        is_repeated = saves.is_repeated(changes.save_since(since_ns), ledger.saves)
        if changes.open or quiet_s < (MIN_PAUSE_S if is_repeated else needed_s):
            return False
        is_settled = quiet_s >= SAVE_TIMEOUT_S or (self._pauses.is_habit and by_pauses)
        if not is_settled and (
            self.finder.torn(changes, since_ns) or evidence.unlike_before(ledger, changes, since_ns)
        ):
            return False
        return self._take(changes, Basis.PATTERN if is_repeated else Basis.PAUSE, ranks, now_s)

    def _never_closes_all(self, changes: Changes) -> bool:
        """Return whether the script writes a stream of result files, so that some new file is always open.

        Such a directory is never between two saves, and a rollback to its last snapshot could lose hours of work.
        """
        are_new = bool(changes.open) and changes.open.isdisjoint(self._ledger.entries)
        return are_new and saves.are_results(changes.open, changes.written.keys() - changes.open)

    def _stride(self, changes: Changes, now_s: float) -> int:
        """Return the interval in steps at which ranks are held for a snapshot.

        Nodes that rewrite files in every step must snapshot the same steps. Powers of two achieve that without
        coordination.
        """
        ledger = self._ledger
        if self.recorder.shares_maps(changes) and not changes.has_save:
            steps_per_s = self._boundaries.read().steps / max(now_s - ledger.began_s, MIN_PAUSE_S)
            return 1 << int(math.log2(max(1.0, steps_per_s * self._every_s)))
        last = ledger.versions[-1].moment
        elapsed_s = now_s - ledger.began_s - last.since_s
        was_one_step = last.basis is Basis.STEP and last.last_step == last.first_step
        if ledger.node_count == 1 or not was_one_step or elapsed_s >= QUIET_S:
            return 1
        steps = self._boundaries.read().steps - last.first_step
        return 1 << int(math.log2(max(1.0, steps / max(elapsed_s, MIN_PAUSE_S) * EVERY_S)))

    # --- taking a snapshot ---

    def _take(
        self, changes: Changes, basis: Basis, ranks: Ranks, now_s: float, *, is_busy: bool = False
    ) -> bool:
        """Capture and record a directory snapshot; return whether that succeeded.

        With ``is_busy``, files that are constantly rewritten are captured between two writes.
        """
        is_held, is_overdue = ranks.are_held, self._is_overdue(now_s)
        if is_held:
            maps_bytes = _size_bytes(changes, self._ledger.in_place)
            self._boundaries.prolong(ranks, RETRY_S + maps_bytes / SLOW_BYTES_PER_S)
        released_s = 0.0

        def release() -> None:
            nonlocal released_s
            self._boundaries.release(ranks)
            released_s = time.monotonic()

        entries = self._capture(
            partial(
                self.capturer.capture,
                changes,
                is_still=partial(self._is_still, changes, basis, ranks),
                frozen=release,
                catch_s=MIN_PAUSE_S if is_busy else 0.0,
                checks_maps=not (is_held or is_overdue or ranks.declares),
                may_add=ranks.declares or (is_busy and (is_held or is_overdue)),
            )
        )
        held_s = (released_s or time.monotonic()) - now_s if is_held else 0.0
        copy_s = _size_bytes(changes, changes.ongoing) / BYTES_PER_S
        self._every_s = max(EVERY_S, copy_s, ONGOING_PARTS * held_s)
        self._ongoing_due_s = now_s + self._every_s
        self._hold_due_s = max(self._hold_due_s, now_s + SAVE_PARTS * held_s)
        if entries is None:
            return False
        self.recorder.record(changes, entries, basis, ranks, now_s)
        if changes.has_save:
            self._kept_checkpoints, self._skipped = ranks.checkpoints, changes.skipped
        self._pauses.settle()
        self.has_unkept_save = self.is_waiting = False
        return True

    def _is_still(self, changes: Changes, basis: Basis, before: Ranks) -> bool:
        if before.are_held:
            ranks = self._boundaries.read()
            return ranks.are_held and (basis is Basis.PAUSE or not changes.is_being_saved(ranks))
        # The copy of a memory-mapped file must not contain a later step than its snapshot records.
        is_dated = basis is not Basis.DECLARATION and self.recorder.shares_maps(changes)
        if is_dated and any(
            process.steps != before.steps for process in self._boundaries.read().training
        ):
            return False
        if basis in (Basis.PAUSE, Basis.PATTERN) and changes.ongoing:
            time.sleep(STILL_S)
        # A process that is killed closes its files like one that is done with them.
        return basis is Basis.DECLARATION or self._writers.are_healthy()

    def _capture(self, capture: Callable[[], Entries | None]) -> Entries | None:
        try:
            entries, self.problem = capture(), None
        except OSError as error:
            self._retry_s, self.problem = time.monotonic() + RETRY_S, error
            self._notices.say(
                "room",
                f"the newest files are not kept, and would be lost with this node: {error.strerror or error}. "
                "Free disk space, or leave out with 'keep' what is not needed.",
            )
            return None
        return entries


def _size_bytes(changes: Changes, paths: Collection[str]) -> int:
    return sum(stamp.size_bytes for path, stamp in changes.ongoing.items() if path in paths)
