"""Collects one rank's evidence for the warnings about scripts. The coordinator compares it among ranks. Pure."""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final

from msgspec.structs import replace

from distroml.model.jobs.evidence.warnings import Course, NotFinite, Numerics, Pace
from distroml.runtime.script.worker.progress.pipe import Checked, Paced
from distroml.runtime.script.worker.progress.warnings.comparisons import ComparisonEvidence

STRETCHES: Final = 3
"""The number of consecutive stretches of steps over which a rank's pace is reported."""
PATIENCE_S, PATIENCE_STEPS = 10.0, 4
"""How long the other ranks get to report on the steps of a finding. The longer of the two counts."""
LOSS_NAMES: Final = frozenset({"loss", "train_loss", "train/loss"})
LASTING_VALUES: Final = 3
"""The number of NaN values in a row at which a printed or logged loss counts."""


class WarningEvidence:
    """The newest reports of a script's watch (``injected.evidence.watching``) in one generation."""

    def __init__(self) -> None:
        self.pace: Pace | None = None
        self.comparisons = ComparisonEvidence()
        self._stretches: deque[Pace] = deque(maxlen=STRETCHES)
        self._numerics: Numerics | None = None
        self._found_s = 0.0
        self.has_ended = False
        self._nan_steps: list[int] = []

    def paced(self, message: Paced) -> None:
        self._stretches.append(message.pace)
        if len(stretches := self._stretches) == STRETCHES:
            self.pace = replace(
                message.pace,
                step_s=median(pace.step_s for pace in stretches),
                own_s=median(pace.own_s for pace in stretches),
                loading_s=median(pace.loading_s for pace in stretches),
                computing_s=median(pace.computing_s for pace in stretches),
                least_own_s=min(pace.least_own_s for pace in stretches),
                least_waiting_s=min(pace.least_waiting_s for pace in stretches),
            )

    def checked(self, message: Checked, step: int, now_s: float) -> None:
        """Take over a report that the script sent when the job's count of its steps was ``step``."""
        before = self._numerics or Numerics()
        if before.is_settled and message.finding is None:
            return  # it is from another process of the script
        if (message.finding, message.is_settled) != (before.finding, before.is_settled):
            self._found_s = now_s
        self._numerics = Numerics(
            offset=max(0, step - message.count) if message.count else 0,
            clear_step=message.clear_step,
            finding=message.finding,
            is_settled=message.is_settled,
        )

    def logged(self, name: str, step: int, value: float) -> None:
        """Note a metric, which stands in for the loss of a script whose backward passes cannot be seen."""
        if name in LOSS_NAMES and len(self._nan_steps) < LASTING_VALUES:
            self._nan_steps = [*self._nan_steps, step] if math.isnan(value) else []

    def end(self) -> None:
        """Note that the script has ended, so that no later step can withdraw a finding."""
        self.has_ended = True

    def numerics(self, now_s: float, step_s: float) -> Numerics | None:
        """Return the report for the coordinator, given that a step takes ``step_s``."""
        numerics = self._numerics
        if numerics is None or numerics.finding is None:
            if len(self._nan_steps) < LASTING_VALUES or (numerics and numerics.clear_step):
                return numerics
            finding = NotFinite(Course.LASTING, max(1, self._nan_steps[0]), "nan")
            return Numerics(finding=finding, is_settled=True, is_overdue=True, is_from_metrics=True)
        is_overdue = now_s - self._found_s >= max(PATIENCE_S, PATIENCE_STEPS * step_s)
        is_lost = numerics.finding.course is Course.LOST
        is_settled = numerics.is_settled or self.has_ended or (is_overdue and is_lost)
        return replace(numerics, is_settled=is_settled, is_overdue=is_overdue)


def not_finite_step(numerics: Numerics | None) -> int | None:
    """Return the job's first step whose loss was not finite on this rank or, failing that, its weights."""
    if numerics is None or numerics.finding is None or not numerics.is_settled:
        return None
    return (numerics.finding.loss_step or numerics.finding.step) + numerics.offset
