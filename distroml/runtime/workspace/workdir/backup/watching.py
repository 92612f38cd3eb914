"""Backs up a working directory in the background while scripts run.

The worker that acquires the lock scans the directory on behalf of its whole node. It commits in a separate thread, so
that a slow network does not make it miss snapshots.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable

from distroml.common.backoff import Backoff
from distroml.errors import DistroMLError
from distroml.runtime.workspace.workdir.backup.copier import Snapshotter
from distroml.runtime.workspace.workdir.backup.ledger import Ledger, load, store
from distroml.runtime.workspace.workdir.backup.publishing import Offer, offer_of
from distroml.runtime.workspace.workdir.backup.stored import note_stored
from distroml.runtime.workspace.workdir.detection.inotify import FileWatcher
from distroml.runtime.workspace.workdir.detection.writers import OwnWriter
from distroml.runtime.workspace.workdir.layout import locked
from distroml.runtime.workspace.workdir.site import WorkdirContext

BUSY_POLL_S, IDLE_POLL_S = 0.05, 0.5
REST_PARTS, MAX_REST_S = 15, 10.0
"""The pause after a scan, as a multiple of the CPU time that it took, and the longest pause."""
COMMIT_EVERY_S = 0.25
PER_NODE_S = 0.05
"""Pause between commits per node of the job. Each save makes all nodes commit, so large jobs commit less often."""
CONFIRMATION = Backoff(first_s=COMMIT_EVERY_S, limit_s=8.0)
"""Backoff for re-reporting that a snapshot is still current, while the nodes' newest ones do not agree."""
RETRY_S = 1.0
PATIENCE_S = 15.0
"""How long commits may fail before waiting ranks continue anyway. The job's log has a warning by then."""


class _Stopped(Exception):
    """Raised to unwind a background thread after ``stop``."""


class Watch:
    """The scanning and committing threads with which one worker backs up the directory in one generation."""

    def __init__(self, site: WorkdirContext, generation: int, writer: OwnWriter) -> None:
        self._site, self._generation, self.writer = site, generation, writer
        self._stopped, self._news, self._call = (threading.Event() for _ in range(3))
        self._offered = threading.Condition()
        self._newest: Offer | None = None
        self._under_way: Offer | None = None
        self._committed: Offer | None = None
        self._stored: object = None
        self._noted: object = None
        self._due: tuple[int, int] | None = None
        """The end time of the saves that ranks are waiting on, and the ledger revision that contains them."""
        self._kept_ns, self._worked_s = 0, time.monotonic()
        self._agree_by_s: float | None = None
        self._awaited: object = None
        self._confirm_at_s = self._confirm_every_s = 0.0
        for work in (self._keep, self._commit):
            threading.Thread(
                target=self._repeat, args=(work,), name=f"folder{work.__name__}", daemon=True
            ).start()

    def stop(self) -> None:
        """Signal the threads to stop, without waiting.

        The scanning thread writes the snapshot record and then releases the directory's lock.
        """
        for event in (self._stopped, self._news, self._call):
            event.set()
        with self._offered:
            self._offered.notify()

    def _repeat(self, work: Callable[[], None]) -> None:
        while not self._stopped.is_set():
            try:
                work()
            except Exception as error:  # whatever it is, training continues
                if not self._stopped.is_set():
                    expected = isinstance(error, DistroMLError | OSError)
                    self._site.log_uncommitted(error if expected else RuntimeError(repr(error)))
                self._stopped.wait(RETRY_S)

    def _rest(self, seconds: float = 0.0) -> None:
        if self._stopped.wait(seconds):
            raise _Stopped

    # --- scanning ---

    def _keep(self) -> None:
        site = self._site
        with locked(site.run.lock, lambda: self._rest(BUSY_POLL_S * 4)):
            site.run.wanted.unlink(missing_ok=True)
            ledger = load(site.run)
            # Skip scanning if another worker has started the next generation.
            if ledger.generation == self._generation and ledger.scripts:
                copier = site.copier(ledger)
                watcher = FileWatcher(
                    site.scanner,
                    site.writers(ledger),
                    self._news,
                    self._call,
                    site.run.boundaries,
                    lambda path: path in ledger.logs,
                )
                with contextlib.closing(watcher):
                    try:
                        self._scan_until_wanted(copier, ledger, watcher)
                    finally:
                        ledger.closed |= watcher.take()
                        site.boundaries.release(site.boundaries.read())
                        self._note_commit(ledger)
                        store(site.run, ledger)
        self._rest(IDLE_POLL_S)

    def _scan_until_wanted(self, copier: Snapshotter, ledger: Ledger, watcher: FileWatcher) -> None:
        is_first = True
        while True:
            self._news.wait(
                BUSY_POLL_S if copier.is_waiting or is_first or self._due else IDLE_POLL_S
            )
            self._news.clear()
            self._call.clear()
            if self._stopped.is_set() or self._site.run.wanted.exists():
                return
            began_s = time.thread_time()
            ledger.closed |= watcher.take()
            self._look(copier, ledger)
            if is_first:
                self._site.aside.gather(ledger)
                is_first = False
            self._offer(copier, ledger)
            self._release_savers(copier, ledger)
            self._call.wait(min(MAX_REST_S, REST_PARTS * (time.thread_time() - began_s)))

    def _look(self, copier: Snapshotter, ledger: Ledger) -> None:
        publisher = self._site.publisher
        damaged, publisher.damaged = publisher.damaged, set()
        for path, entry in ledger.entries.items() if damaged else ():
            if entry.blob in damaged:
                ledger.settled.pop(path, None)
        copier.look()
        self._note_commit(ledger)
        if len(needed := publisher.needed(ledger)) < len(ledger.versions):
            ledger.versions = needed
            ledger.revision += 1

    def _release_savers(self, copier: Snapshotter, ledger: Ledger) -> None:
        """Release the ranks that wait for their save to be committed, once it is or commits keep failing.

        Ranks that recover in place must wait, because no survivor would write the save again if their node were lost.
        """
        if not self._site.publisher.failed:
            self._worked_s = time.monotonic()
        if self._due is None and ledger.node_count > 1 and copier.settled_ns > self._kept_ns:
            self._due = (copier.settled_ns, ledger.revision)
        if self._due is not None:
            until_ns, revision = self._due
            if ledger.committed >= revision or time.monotonic() - self._worked_s >= PATIENCE_S:
                self._site.run.mark_kept(until_ns)
                self._due, self._kept_ns = None, until_ns
                self._agree_by_s = time.monotonic() + PATIENCE_S
        # Ranks that restart from memory wait for agreement, since a restart rolls back to the snapshot that all nodes
        # share.
        if self._agree_by_s is not None and (
            self._site.publisher.awaited() is None or time.monotonic() >= self._agree_by_s
        ):
            self._site.run.mark_agreed(self._kept_ns)
            self._agree_by_s = None

    def _note_commit(self, ledger: Ledger) -> None:
        if self._committed is not None and ledger.committed < self._committed.ledger.revision:
            ledger.committed = self._committed.ledger.revision
            self._site.aside.drop_committed(ledger, self._site.publisher.committed)

    def _offer(self, copier: Snapshotter, ledger: Ledger) -> None:
        site, offer = self._site, offer_of(ledger)
        with self._offered:
            self._newest, under_way = offer, self._under_way or offer
            self._offered.notify()
        has_all = not (copier.has_unkept_save or ledger.left_out or copier.finder.has_skipped)
        is_late = (offer.sequence - under_way.sequence) / 1e9 >= PATIENCE_S
        is_only_here = not has_all or site.publisher.failed or is_late
        # Do not rewrite the ledger merely because the newest snapshot has stayed current for longer.
        summary = (ledger.revision, ledger.committed, ledger.declared_ns, has_all, is_only_here)
        state = (*summary, dict(ledger.closed), dict(ledger.opened), set(ledger.standing))
        if state != self._stored:
            if is_only_here:
                site.mark_only_copy(until=offer if has_all else None)
            else:
                site.run.unmark_only_copy()
            store(site.run, ledger)
            site.versions.retain(ledger.blobs | under_way.ledger.blobs | copier.capturer.blobs)
            self._stored = state

    # --- committing ---

    def _commit(self) -> None:
        with self._offered:
            self._offered.wait_for(lambda: self._newest is not None or self._stopped.is_set())
        self._rest()
        assert self._newest is not None
        if self._site.publisher.awaits_base(self._newest.ledger, self._rest):
            self._rest(COMMIT_EVERY_S)
            return
        every_s = max(COMMIT_EVERY_S, PER_NODE_S * self._newest.ledger.node_count)
        is_alone = self._newest.ledger.node_count == 1
        with self._offered:
            has_news = self._offered.wait_for(self._has_news, None if is_alone else IDLE_POLL_S)
        if not has_news and not self._owes_confirmation():
            self._note_stored()
            return
        with self._offered:
            offer = self._under_way = self._newest
        self._rest()
        try:
            if self._site.publisher.publish(offer, self._generation, self._rest):
                self._committed = offer
                self._note_stored()
            else:
                self._rest(RETRY_S)
        finally:
            self._under_way = None
        self._rest(every_s)

    def _note_stored(self) -> None:
        entries = self._site.publisher.agreed_entries()
        if self._committed is not None and entries is not None and entries is not self._noted:
            self._rest()  # abort if stopped: the next generation writes its own list
            note_stored(self._site.run, self._committed.ledger, entries)
            self._noted = entries

    def _has_news(self) -> bool:
        newest, committed = self._newest, self._committed
        if self._stopped.is_set() or newest is None or committed is None:
            return True
        return newest.ledger.revision != committed.ledger.revision

    def _owes_confirmation(self) -> bool:
        publisher, now_s = self._site.publisher, time.monotonic()
        publisher.listen(self._rest)
        awaited, before = publisher.awaited(), self._awaited
        self._awaited = awaited
        if awaited != before:
            self._confirm_at_s, self._confirm_every_s = now_s, CONFIRMATION.first_s
        if awaited is None or now_s < self._confirm_at_s or self._newest is self._committed:
            return False
        self._confirm_every_s = CONFIRMATION.after(self._confirm_every_s)
        self._confirm_at_s = now_s + self._confirm_every_s
        return True
