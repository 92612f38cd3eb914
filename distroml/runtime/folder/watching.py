"""Keeps a working directory in the background while scripts run.

Every worker counts the steps of its own script. The one that gets the lock looks at the directory for all of them, and commits in
another thread, so that a slow network does not make it miss versions.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable

import msgspec

from distroml.errors import DistroMLError
from distroml.runtime.folder.keeper import Keeper
from distroml.runtime.folder.layout import locked
from distroml.runtime.folder.ledger import Ledger, load, store
from distroml.runtime.folder.publishing import Offer
from distroml.runtime.folder.site import Site
from distroml.runtime.folder.witness import Witness
from distroml.runtime.folder.writers import OwnWriter, Scripts
from distroml.trees import path_problem

COUNT_S = 0.05
BUSY_LOOK_S, IDLE_LOOK_S = 0.05, 0.5
REST_PARTS, MAX_REST_S = 15, 10.0
"""The pause after a scan, as a multiple of the CPU time that it took, and the longest pause."""
COMMIT_EVERY_S = 0.25
RETRY_S = 1.0


class _Stopped(Exception):
    """Ends a thread wherever it waits."""


class Watch:
    """The threads of one worker in one generation."""

    def __init__(self, site: Site, generation: int, writer: OwnWriter) -> None:
        self._site, self._generation, self.writer = site, generation, writer
        self._stopped, self._news = threading.Event(), threading.Event()
        self._offered = threading.Condition()
        self._newest: Offer | None = None
        self._under_way: Offer | None = None
        self._committed: Offer | None = None
        self._stored = b""
        for work in (self._count, self._keep, self._commit):
            threading.Thread(
                target=self._repeat, args=(work,), name=f"folder{work.__name__}", daemon=True
            ).start()

    def stop(self) -> None:
        """Does not wait: the lock is free once the ledger has all that was seen."""
        self._stopped.set()
        self._news.set()
        with self._offered:
            self._offered.notify()

    def _repeat(self, work: Callable[[], None]) -> None:
        while not self._stopped.is_set():
            try:
                work()
            except Exception as error:  # whatever it is, training goes on
                if not self._stopped.is_set():
                    expected = isinstance(error, DistroMLError | OSError)
                    self._site.say_uncommitted(error if expected else RuntimeError(repr(error)))
                self._stopped.wait(RETRY_S)

    def _rest(self, seconds: float = 0.0) -> None:
        if self._stopped.wait(seconds):
            raise _Stopped

    def _count(self) -> None:
        self._rest(COUNT_S)
        self.writer.note_step()
        if self._site.run.wanted.exists():
            self._news.set()

    def _keep(self) -> None:
        site = self._site
        with locked(site.run.lock, lambda: self._rest(IDLE_LOOK_S)):
            site.run.wanted.unlink(missing_ok=True)
            ledger = load(site.run)
            # Or else another worker has begun the next generation.
            if ledger.generation == self._generation and ledger.scripts:
                with contextlib.closing(
                    Witness(site.scanner, site.writers(ledger), self._news)
                ) as witness:
                    try:
                        self._look_until_wanted(ledger, witness)
                    finally:
                        _note(ledger, witness)
                        site.store(ledger)
        self._rest(IDLE_LOOK_S)

    def _look_until_wanted(self, ledger: Ledger, witness: Witness) -> None:
        keeper = self._site.keeper(ledger)
        while True:
            self._news.wait(BUSY_LOOK_S if keeper.is_waiting or not self._stored else IDLE_LOOK_S)
            self._news.clear()
            if self._stopped.is_set() or self._site.run.wanted.exists():
                return
            began_s = time.thread_time()
            _note(ledger, witness)
            self._look(keeper, ledger)
            self._rest(min(MAX_REST_S, REST_PARTS * (time.thread_time() - began_s)))

    def _look(self, keeper: Keeper, ledger: Ledger) -> None:
        site, publisher = self._site, self._site.publisher
        damaged, publisher.damaged = publisher.damaged, set()
        for path, entry in ledger.entries.items() if damaged else ():
            if entry.blob in damaged and path in ledger.settled:
                ledger.unkept[path] = ledger.closed[path] = ledger.settled.pop(path)
        keeper.look(Scripts.RUNNING, publisher.committed)
        if (data := msgspec.msgpack.encode(ledger)) == self._stored:
            return
        site.mark_only_copy(bool(ledger.unkept) or publisher.failed)
        store(site.run, data)
        self._stored = data
        offer = publisher.offer(ledger)
        with self._offered:
            self._newest, under_way = offer, self._under_way or offer
            self._offered.notify()
        site.versions.retain(
            {entry.blob for one in (offer, under_way) for entry in one.entries.values()}
        )

    def _commit(self) -> None:
        with self._offered:
            self._offered.wait_for(
                lambda: self._newest != self._committed or self._stopped.is_set()
            )
            offer = self._under_way = self._newest
        self._rest()
        assert offer is not None
        self._site.publisher.publish(offer, self._generation, self._rest)
        self._committed, self._under_way = offer, None
        self._rest(COMMIT_EVERY_S)


def _note(ledger: Ledger, witness: Witness) -> None:
    for known, seen in zip((ledger.closed, ledger.renamed), witness.take(), strict=True):
        known.update((path, stamp) for path, stamp in seen.items() if not path_problem(path))
