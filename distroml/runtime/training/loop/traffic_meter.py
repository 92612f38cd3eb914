"""Measures the bytes that a rank sends per step, and warns if compression does not pay off."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.model.reports import StepTiming
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.gradients.reduction import SMALL_BYTES
from distroml.spec import JobSpec

MIN_JUDGED_STEPS = 20
MIN_SAVING = 0.1
"""The share of the bytes that compression must save."""


class TrafficMeter:
    """Counts the bytes sent during the steps of one generation, excluding its recovery."""

    def __init__(self, group: RankGroup, spec: JobSpec) -> None:
        self._group, self._spec = group, spec
        self._first = self._last = self._counters()
        self._steps = 0
        period = spec.distributed.sync_every_n_steps
        if spec.compression.has_error_feedback:
            period = spec.compression.copy_every_n_steps
        self._judged_steps = -(-MIN_JUDGED_STEPS // period) * period + 1
        """The steps after which compression is assessed: whole periods, plus the step that counts the last copy."""

    def step(self) -> dict[str, float]:
        """Return the traffic metrics of the step that has just ended, covering all bytes since the previous call."""
        before, self._last = self._last, self._counters()
        self._steps += 1
        codec = self._spec.compression.codec
        if codec and self._steps == self._judged_steps and self._group.rank == 0:
            in_memory = self._group.traffic.shares_memory
            if reason := why_not_worth_it(*self._means(), in_memory=in_memory):
                say(f"Compression with {codec} does not pay off here: {reason}.")
        if self._spec.resources.workers == 1:
            return {}
        metrics = {"bytes_sent": float(self._last[0] - before[0])}
        if codec:
            metrics["bytes_uncompressed"] = float(self._last[1] - before[1])
        return metrics

    def added_to(self, timing: StepTiming | None) -> StepTiming | None:
        """Return ``timing`` with the mean bytes per step added."""
        if timing is None or not self._steps:
            return timing
        sent, uncompressed = self._means()
        return replace(timing, bytes_sent=sent, bytes_uncompressed=uncompressed)

    def _counters(self) -> tuple[int, int]:
        return self._group.traffic.sent_bytes, self._group.traffic.uncompressed_bytes

    def _means(self) -> tuple[int, int]:
        first, last, steps = self._first, self._last, self._steps
        return (last[0] - first[0]) // steps, (last[1] - first[1]) // steps


def why_not_worth_it(sent_bytes: int, uncompressed_bytes: int, *, in_memory: bool) -> str:
    """Return why compression does not pay off and what to do about it, or an empty string if it does."""
    if not sent_bytes:
        return "a single worker sends nothing"
    if in_memory:
        return "all workers are on one host and exchange gradients in shared memory. Leave compression out"
    if uncompressed_bytes <= SMALL_BYTES:
        return (
            f"a step would send only {uncompressed_bytes:,} bytes without it. Leave compression out"
        )
    if (share := sent_bytes / uncompressed_bytes) > 1 - MIN_SAVING:
        return (
            f"a step sends {share:.0%} of what it would without it, copies for recovery included. Compress more strongly, "
            "copy less often, or leave compression out"
        )
    return ""
