"""A script's worker before its first rank. It keeps two standby processes, and reports nothing but their readiness.

One rehearses as the rank that the agent names, and is used only in exactly that place. The other is a plain one that has
not been told its rank, and saves the imports in any place.
"""

from __future__ import annotations

import contextlib
import threading
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from distroml.errors import DistroMLError
from distroml.model.layout.script_facts import Readiness, SpareFact
from distroml.model.reports import WorkerPhase
from distroml.runtime.control.messages import Join, Rehearse
from distroml.runtime.control.worker_side.error_text import summary_of
from distroml.runtime.control.worker_side.link import Position
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.compiled import transfer
from distroml.runtime.script.worker.context import POLL_S, WorkerContext
from distroml.runtime.script.worker.processes.program import Launch
from distroml.runtime.script.worker.processes.standby.log_lines import log_line
from distroml.runtime.script.worker.progress.staying import as_script_sees
from distroml.runtime.script.worker.spares.handover import Notes, checksum_of, fetch_notes
from distroml.runtime.workspace.workdir.layout import RunDirectory

MAX_FETCHES: Final = 3
RETRY_S: Final = 2.0


class _Interrupted(Exception):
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
            raise _Interrupted

    def _run(self, run: RunDirectory, server: str, rank: int) -> None:
        for _ in range(MAX_FETCHES):
            with contextlib.suppress(OSError, ValueError, _Interrupted):
                notes = fetch_notes(server, rank)
                transfer.fetch(run, server, rank, self._check)
                self.notes = notes
                return
            if self._is_cancelled.wait(RETRY_S):
                break
        self.has_failed = True


class Spare:
    """The supervisor of a worker's standby processes until it gets a rank."""

    def __init__(self, context: WorkerContext) -> None:
        self._context, self._manager = context, context.manager
        self._run = RunDirectory(Path(context.plan.run_dir))
        self._imports = Path(
            context.plan.run_dir, "workers", str(context.plan.worker), line.IMPORTS
        )
        self._order: Rehearse | None = None
        self._launch: Launch | None = None
        self._download: _Download | None = None
        self._has_imports = False
        self._position = Position(0, WorkerPhase.SPARE, step=0, epoch=0)

    def wait(self) -> None:
        """Prepare until there is a rank to take. An error only ends the preparation, and recurs then if it matters."""
        context = self._context
        context.link.phase(self._position)
        with contextlib.suppress(_Interrupted):
            try:
                self._manager.install(self._check)
                while True:
                    self._report(self._follow(context.orders.rehearse))
                    self._pause()
            except (DistroMLError, OSError, ValueError) as error:
                log_line(f"this spare has prepared nothing: {summary_of(error)}")
                self._manager.standby.dismiss("its spare could not prepare")
                self._manager.standby.rehearsal.forget()
                self._manager.kill()
                while True:
                    self._order = context.orders.rehearse
                    self._report(Readiness.COLD)
                    self._pause()
        if self._download is not None:
            self._download.cancel()
        self._manager.kill()  # an installer may be running
        if not suits(self._order, context.orders.wait_for_join(after=0)):
            self._manager.standby.rehearsal.forget()

    def _check(self) -> None:
        if self._context.orders.has_join:
            raise _Interrupted

    def _pause(self) -> None:
        self._check()
        self._context.alarm.wait(POLL_S)
        self._check()

    def _follow(self, order: Rehearse | None) -> Readiness:
        """Bring the standby processes in line with the agent's order."""
        manager, standby = self._manager, self._manager.standby
        if order is None or not manager.wants_standby:
            self._order = order
            return Readiness.COLD
        if order is not self._order:
            self._take(order)
        launch, download = self._launch, self._download
        assert launch is not None
        assert download is not None
        if not launch.runs_python:
            return Readiness.COLD
        if (notes := download.notes) is not None:
            if not self._has_imports:
                self._imports.write_bytes(notes.imports_for(launch))
                self._has_imports = True
            is_current = checksum_of(notes.recording) == order.handover.recording
            if notes.recording and is_current and line.REHEARSES in launch.environment:
                standby.rehearsal.adopt(notes.recording)
            # Notes that are newer than the order are fetched again with the next one.
            download.notes = None
            download.has_failed = is_current and standby.rehearsal.recording is None
        if self._has_imports:
            standby.maintain_unplaced(launch, self._imports, manager.folder.code)
        if standby.rehearsal.recording is None:
            is_coming = order.handover.recording is not None and not download.has_failed
            return Readiness.REHEARSING if is_coming else Readiness.COLD
        standby.rehearsal.maintain_spare(
            launch, is_urgent=order.is_urgent, has_device=order.has_device
        )
        if standby.rehearsal.is_warm(launch):
            return Readiness.WARM
        return Readiness.COLD if standby.rehearsal.obstacle else Readiness.REHEARSING

    def _take(self, order: Rehearse) -> None:
        """Prepare for a new order, and drop the rehearsal unless it still fits."""
        manager, before, join = self._manager, self._order, order.join
        rehearsal = manager.standby.rehearsal
        if before is None or _recorded(before) != _recorded(order):
            rehearsal.forget()
        self._order = order
        manager.prepare_spare(self._check)
        if (launcher := manager.launcher) is not None:
            own = launcher.greeting.role
            launcher.learn_roles([own if role is None else role for role in order.roles], join.rank)
            launcher.bind(join.local_rank)
        if self._context.plan.spec.in_place:
            join = as_script_sees(join, order.local_ranks)
        self._launch = manager.launch_of(replace(join, host=join.host or self._context.plan.host))
        is_needed = rehearsal.recording is None
        if self._download is None or (is_needed and self._download.source != _source(order)):
            if self._download is not None:
                self._download.cancel()
            self._download = _Download(self._run, order)

    def _report(self, readiness: Readiness) -> None:
        order = self._order
        spare = None
        if order is not None:
            spare = SpareFact(
                generation=order.join.generation, rank=order.join.rank, readiness=readiness
            )
        position = self._position._replace(spare=spare, standby=self._manager.standby.fact)
        if position != self._position:
            self._position = position
            self._context.link.progress(position)


def suits(order: Rehearse | None, join: Join) -> bool:
    """Return whether the recording of a spare's last order is that of the rank which it gets.

    In a generation that the spare has not seen running, all ranks may have restarted and recorded anew.
    """
    rehearsed = None if order is None else (order.join.rank, order.join.generation + 1)
    return rehearsed == (join.rank, join.generation)


def _recorded(order: Rehearse) -> tuple[int, int | None]:
    return order.join.rank, order.handover.recording


def _source(order: Rehearse) -> tuple[str, int, int | None]:
    return order.handover.server, *_recorded(order)
