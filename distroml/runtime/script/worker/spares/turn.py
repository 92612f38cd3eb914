"""One of the ranks that a spare rehearses in turn: the download of its notes, and its process."""

from __future__ import annotations

import contextlib
import threading
from typing import Final

from distroml.model.layout.script_facts import Readiness
from distroml.runtime.control.messages import Rehearse
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.compiled import transfer
from distroml.runtime.script.worker.processes.program import Launch, Sharing
from distroml.runtime.script.worker.processes.standby.rehearsal import RehearsalSlot
from distroml.runtime.script.worker.spares.handover import Notes, checksum_of, fetch_notes
from distroml.runtime.workspace.workdir.layout import RunDirectory

MAX_FETCHES: Final = 3
RETRY_S: Final = 2.0


class Interrupted(Exception):
    """The worker has been given a rank, or a download is no longer wanted."""


class _Download:
    """A background thread that fetches a rank's notes and compiled files, so that a silent host delays nothing."""

    def __init__(self, run: RunDirectory, order: Rehearse) -> None:
        self.source = _source(order)
        self.notes: Notes | None = None
        self.has_failed = False
        self._is_cancelled = threading.Event()
        place = run, order.handover.server, order.join.rank
        threading.Thread(target=self._run, args=place, name="spare", daemon=True).start()

    def cancel(self) -> None:
        self._is_cancelled.set()

    def _check(self) -> None:
        if self._is_cancelled.is_set():
            raise Interrupted

    def _run(self, run: RunDirectory, server: str, rank: int) -> None:
        for _ in range(MAX_FETCHES):
            with contextlib.suppress(OSError, ValueError, Interrupted):
                notes = fetch_notes(server, rank)
                transfer.fetch(run, server, rank, self._check)
                self.notes = notes
                return
            if self._is_cancelled.wait(RETRY_S):
                break
        self.has_failed = True


class Turn:
    """The preparation for the place of one rank."""

    def __init__(
        self, run: RunDirectory, rehearsal: RehearsalSlot, order: Rehearse, launch: Launch
    ) -> None:
        self._run, self.rehearsal, self.order, self.launch = run, rehearsal, order, launch
        self._download: _Download | None = None

    @property
    def is_under_way(self) -> bool:
        """Whether its process runs, and does not wait yet."""
        return self.rehearsal.program is not None and not self.rehearsal.program.is_warm

    def update(self, order: Rehearse, launch: Launch) -> None:
        """Take a new order for the same rank, and drop the rehearsal unless it still fits."""
        if order.handover.recording != self.order.handover.recording:
            self.rehearsal.forget()
        self.order, self.launch = order, launch
        download = self._download
        if download and self.rehearsal.recording is None and download.source != _source(order):
            download.cancel()
            self._download = None

    def fetch(self) -> Notes | None:
        """Begin or poll the download, and return the notes if they have just arrived."""
        download = self._download = self._download or _Download(self._run, self.order)
        if (notes := download.notes) is not None:
            is_current = checksum_of(notes.recording) == self.order.handover.recording
            if notes.recording and is_current and line.REHEARSES in self.launch.environment:
                self.rehearsal.adopt(notes.recording)
            # Notes that are newer than the order are fetched again with the next one.
            download.notes = None
            download.has_failed = is_current and self.rehearsal.recording is None
        return notes

    def follow(self, sharing: Sharing, *, may_start: bool) -> Readiness:
        """Start the rehearsal if it ``may_start``, and return how far it is."""
        rehearsal = self.rehearsal
        if rehearsal.recording is None:
            has_failed = self._download is not None and self._download.has_failed
            is_coming = self.order.handover.recording is not None and not has_failed
            return Readiness.REHEARSING if is_coming else Readiness.COLD
        rehearsal.maintain_spare(self.launch, sharing, may_start=may_start)
        if rehearsal.is_warm(self.launch):
            return Readiness.WARM
        return Readiness.COLD if rehearsal.obstacle else Readiness.REHEARSING

    def stop_fetching(self) -> None:
        if self._download is not None:
            self._download.cancel()


def _source(order: Rehearse) -> tuple[str, int, int | None]:
    return order.handover.server, order.join.rank, order.handover.recording
