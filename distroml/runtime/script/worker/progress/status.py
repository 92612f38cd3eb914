"""A worker's status reports to its agent: the script's phase, step, metrics and recovery timestamps."""

from __future__ import annotations

import time
from collections.abc import Sequence

from msgspec.structs import replace

from distroml.model.layout.script_facts import ScriptFact, Storing
from distroml.model.reports import Marks, Standby, WorkerPhase
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import MetricRecord, Progress
from distroml.runtime.control.worker_side.link import ControlLink, Position
from distroml.runtime.script.worker.progress.observer import Observer
from distroml.runtime.script.worker.progress.warnings.evidence import not_finite_step


class Status:
    """The reporter of a script's status to the agent during one generation.

    Changes of phase and marks are sent immediately, and everything else when the link has time.

    Args:
        left_at: the time at which this worker left its previous generation.
        holds_state: whether the script holds the training state, as in ``Marks``.
    """

    def __init__(
        self, link: ControlLink, generation: int, left_at: float | None, *, holds_state: bool
    ) -> None:
        self._link = link
        self._marks = Marks(left_at=left_at, holds_state=holds_state, has_survived=holds_state)
        self._began_s = time.monotonic()
        self._resume_step: int | None = None
        self.position = Position(generation, WorkerPhase.CONNECTING, step=0, epoch=0)
        self.waiting_s = 0.0
        """The time for which the script is known to have been waiting for other ranks."""
        link.phase(self.position, self._marks)

    def mark(self, **marks: object) -> None:
        """Update the recovery's timestamps and facts (fields of ``Marks``), to be sent with the next phase change."""
        self._marks = replace(self._marks, **marks)

    def report_preparing(self) -> None:
        """Report that packages or files are being fetched; those steps have their own time
        limits."""
        lasted_s = int(time.monotonic() - self._began_s)
        self._tell(self.position._replace(signs_of_life=lasted_s), self._marks)

    def report_running(
        self,
        observer: Observer,
        loop: Progress | None,
        standby: Standby | None,
        script: ScriptFact | None,
        *,
        joins: bool,
        holds_state: bool,
        is_calm: bool = False,
    ) -> None:
        """Report a running script's phase, step and metrics to the agent.

        Args:
            loop: the latest report in this generation from ``distroml.elastic`` or recovery in place.
            joins: whether such a loop is still joining the generation.
            holds_state: whether the script holds the training state for a recovery in place.
        """
        progress, marks, now_s = observer.progress, self._marks, time.monotonic()
        self._resume_step = progress.resume_step
        if loop is not None and loop.marks is not None:
            marks = replace(loop.marks, left_at=marks.left_at, has_survived=marks.has_survived)
        elif marks.stepped_at is None and progress.stepped_s is not None:
            stepped_at = host_time() - (now_s - progress.stepped_s)
            marks = replace(marks, stepped_at=stepped_at, resume_step=progress.resume_step)
        elif marks.resume_step is None and progress.counted:  # it had printed a step before
            marks = replace(marks, resume_step=progress.resume_step)
        marks = replace(marks, holds_state=holds_state)
        # The ranks that are furthest behind get the blame for a late start, and that must not be a survivor.
        joining = WorkerPhase.RESTORING if holds_state else WorkerPhase.CONNECTING
        self.waiting_s = loop.waiting_s if loop else now_s - (progress.meets_since_s or now_s)
        numerics = progress.numerics(now_s)
        if script is not None:
            warnings = progress.warnings
            comparisons = warnings.comparisons.report(now_s, has_ended=warnings.has_ended)
            script = replace(script, numerics=numerics, pace=warnings.pace, comparisons=comparisons)
            script = replace(
                script, appended=progress.appended_again, moves_data=observer.moves_data
            )
        position = self.position._replace(
            phase=joining if joins else WorkerPhase.TRAINING,
            step=progress.step,
            total_steps=loop.total_steps if loop else None,
            timing=progress.with_waits(loop.timing) if loop and loop.timing else progress.timing,
            evaluating=observer.evaluating,
            program_pid=observer.pid,
            signs_of_life=observer.signs_of_life + (loop.signs_of_life if loop else 0),
            standby=standby,
            not_finite_step=not_finite_step(numerics),
            script=script or self.position.script,
            is_calm=is_calm,
        )
        self._tell(position, marks, observer.records())

    def report_finishing(self) -> None:
        """Report that the script has exited, and that its files are being committed."""
        self.waiting_s = 0.0
        ended = self.position._replace(
            phase=WorkerPhase.FINISHING, program_pid=None, standby=None, evaluating=False
        )
        marks = replace(self._marks, holds_state=False)
        if marks.resume_step is None:  # it may have loaded its last save, and had no step left
            marks = replace(marks, resume_step=self._resume_step)
        self._tell(ended, marks)

    def report_storing(self, stage: Storing) -> None:
        """Report how far the state is stored, after the script's files."""
        script = replace(self.position.script or ScriptFact(), storing=stage)
        self._tell(self.position._replace(script=script), self._marks)
        self._link.flush(0)  # training stands still until the coordinator has heard

    def _tell(self, position: Position, marks: Marks, records: Sequence[MetricRecord] = ()) -> None:
        if (position.phase, marks) != (self.position.phase, self._marks):
            self._link.phase(position, marks)
        if records or position != self.position:
            self._link.progress(position, records)
        if self.position.is_calm and not position.is_calm:
            self._link.flush(0)  # the node sleeps until it has heard
        self.position, self._marks = position, marks
