"""Tracking and display of a job's progress, for ``distroml watch`` and the demo.

``JobProgress`` combines the job's document with its stream events and does no I/O. ``render`` builds the rich display,
and ``JobProgress.line`` the plain one.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any

from distroml.cli.report.standby import standby
from distroml.client.job_document import NOT_FINITE, numbers, shown_status
from distroml.common.text.printable import printable
from distroml.common.text.quantities import first_of, numbered
from distroml.common.text.sizes import size
from distroml.model import WAITING, JobStatus

if TYPE_CHECKING:
    from rich.console import RenderableType

    from distroml.client import types

MAX_CHANGES = 8
"""Number of recent state changes to show."""
MAX_LISTED_WORKERS = 32
_SAVING = "CHECKPOINTING"
_TRAINING = "TRAINING"
LEAST_DECIMAL = 0.001
LEAST_WHOLE_RATE = 10
LEAST_SHOWN_WAIT_S = 1.0
"""Minimum ongoing wait for data to display. A shorter one would be over before it could be read."""
_COLOURS = {
    "QUEUED": "cyan",
    "STARTING": "cyan",
    "RUNNING": "green",
    "CHECKPOINTING": "green",
    "COMPLETED": "bold green",
    "RECOVERING": "yellow",
    "PAUSED": "blue",
    "STOPPING": "yellow",
    "FAILED": "bold red",
    "CANCELLED": "red",
    "STOPPED": "yellow",
}


class JobProgress:
    """The latest known state of a watched job.

    Args:
        job: the job's document, as ``GET /api/jobs/{id}`` returns it.
    """

    def __init__(self, job: types.JobView) -> None:
        self.job = job
        self.metrics: dict[str, float] = {}
        self.status = ""
        self.changes: deque[tuple[str, str]] = deque(maxlen=MAX_CHANGES)
        self._reached_in = job.get("generation", 0)
        """The generation that reached the displayed step."""
        self.refresh(job)

    def refresh(self, job: types.JobView) -> None:
        """Update the state from a newer job document."""
        self.job = job
        self.metrics.update(numbers(job.get("metrics") or {}, job.get(NOT_FINITE)))
        self._change(shown_status(job), job.get("reason", ""))

    def apply(self, event: types.StreamMessage) -> None:
        """Update the state from a stream event."""
        match event["type"]:
            case "state":
                self.job["generation"] = event["generation"]
                self._change(shown_status(event), event["reason"])
            case "metric":
                self._measured(event)
            case "checkpoint" if event["event"] == "committed":
                self.job["checkpoints"]["newest_step"] = event["step"]
            case "resource":
                self.job["workers"] = event["workers"]
                self.job["total_steps"], self.job["eta_s"] = event["total_steps"], event["eta_s"]
                if self.status in WAITING and event.get("reason"):  # older nodes give no reason
                    self._change(self.status, event["reason"])
                self._rewind_step()

    def _measured(self, event: types.MetricMessage) -> None:
        """Record the metrics of a step, unless they are stale.

        Stale metrics come from a rank that took over reporting, or from a node that was unavailable.
        """
        if event["generation"] < self._reached_in or event["step"] < self.job["step"]:
            return
        self._reached_in = event["generation"]
        self.job["step"], self.job["epoch"] = event["step"], event["epoch"]
        # In an event, only the metrics have float or null values.
        values = {n: value for n, value in event.items() if isinstance(value, float | None)}
        self.metrics.update(numbers(values, event.get(NOT_FINITE)))

    def _rewind_step(self) -> None:
        """Rewind the displayed step, and note the change, if a new generation has to redo steps."""
        generation = self.job["generation"]
        steps = [worker["step"] for worker in self.job["workers"] if worker["phase"] == _TRAINING]
        if generation > self._reached_in and steps and max(steps) < self.job["step"]:
            self._reached_in, self.job["step"] = generation, max(steps)
            reason = "the restart resumes from an earlier step"
            self.changes.append((self.status, reason))

    def facts(self) -> dict[str, str]:
        """Return the labelled values shown with the progress bar, in display order."""
        job, metrics = self.job, self.metrics
        facts = {"step": f"{job['step']}/{job.get('total_steps') or '?'}"}
        if "loss" in metrics:
            facts["loss"] = loss(metrics["loss"])
        if "throughput" in metrics:
            facts["throughput"] = f"{rate(metrics['throughput'])}/s"
        if waits := data_wait(job, metrics):
            facts["data_wait"] = waits
        if (eta_s := job.get("eta_s")) is not None:
            facts["eta"] = clock(eta_s)
        facts["epoch"] = str(job.get("epoch", 0))
        facts["generation"] = str(job.get("generation", 0))
        newest = job.get("checkpoints", {}).get("newest_step")
        if job.get("spec", {}).get("script"):  # a script manages its own epochs and checkpoints
            del facts["epoch"]
            facts["standby"] = standby(job)
        else:
            facts["checkpoint"] = "none" if newest is None else f"step {newest}"
        if sent := traffic(job):
            facts["sent"] = sent
        return facts

    def workers(self) -> list[str]:
        """Return a description of each rank, such as ``0 on a (TRAINING)``, or of many by phase, the rarest first."""
        workers = self.job.get("workers") or ()
        if len(workers) <= MAX_LISTED_WORKERS:
            return [printable(f"{each['rank']} on {each['node']} ({each['phase']})") for each in workers]  # fmt: skip
        by_phase: dict[str, dict[int, str]] = {}
        for worker in workers:
            by_phase.setdefault(worker["phase"], {})[worker["rank"]] = worker["node"]
        return [
            printable(f"{numbered('rank', nodes)} on {first_of([*dict.fromkeys(nodes.values())], 3)} ({phase})")
            for phase, nodes in sorted(by_phase.items(), key=lambda group: len(group[1]))
        ]  # fmt: skip

    def line(self) -> str:
        """Format the job's status, progress and worker phases as one line."""
        shown = " ".join(f"{name} {value}" for name, value in self.facts().items())
        phases = Counter(worker["phase"] for worker in self.job.get("workers") or ())
        workers = ", ".join(f"{count} {phase}" for phase, count in sorted(phases.items()))
        return f"{self.status} {shown}" + (f" workers {workers}" if workers else "")

    def _change(self, status: str, reason: str) -> None:
        # Checkpointing is routine: show it as the status, but do not list it as a change.
        ordinary = status == _SAVING or (self.status, status) == (_SAVING, "RUNNING")
        if self.status == status and status in WAITING and self.changes:
            self.changes.pop()  # the new reason for waiting replaces the old one
        self.status = status
        if not ordinary and (status, reason) not in list(self.changes)[-1:]:
            self.changes.append((status, reason))


def render(progress: JobProgress) -> RenderableType:
    """Build the live terminal display of a job's progress."""
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    job = progress.job
    title = Table.grid(padding=(0, 2))
    title.add_row(
        Text(printable(job["name"]), "bold"),
        Text(job["job_id"], "dim"),
        Text(progress.status, _COLOURS.get(progress.status, "cyan")),
    )
    bar = Table.grid(expand=True)  # a bar by itself does not end its line
    if progress.status == JobStatus.COMPLETED:
        bar.add_row(ProgressBar(total=1, completed=1))  # it may have ended before its last step
    else:  # without a total the bar only pulses
        bar.add_row(ProgressBar(total=job.get("total_steps"), completed=job["step"]))
    facts = Text("   ").join(
        Text.assemble((f"{name} ", "dim"), value) for name, value in progress.facts().items()
    )
    parts: list[Any] = [title, bar, facts]
    if workers := progress.workers():
        parts.append(Text.assemble(("workers ", "dim"), ", ".join(workers)))
    for status, reason in progress.changes:
        parts.append(
            Text.assemble((f"{status:<13} ", _COLOURS.get(status, "cyan")), printable(reason))
        )
    return Group(*parts)


def _timings(job: types.JobView) -> list[types.StepTiming]:
    return [timing for worker in job.get("workers") or () if (timing := worker.get("timing"))]


def traffic(job: types.JobView) -> str:
    """Format the bytes that all ranks send per step, or return an empty string if zero or unknown."""
    timings = _timings(job)
    sent = sum(timing.get("bytes_sent") or 0 for timing in timings)
    uncompressed = sum(timing.get("bytes_uncompressed") or 0 for timing in timings)
    beside = "" if sent == uncompressed else f" ({size(uncompressed)} uncompressed)"
    return f"{size(sent)}/step{beside}" if sent else ""


def data_wait(job: types.JobView, metrics: dict[str, float]) -> str:
    """Describe the longest ongoing wait for data, or else the mean wait per step.

    Returns an empty string if the job reads no registered dataset.
    """
    workers = job.get("workers") or ()
    longest = max(workers, key=lambda worker: worker.get("data_waiting_s") or 0, default=None)
    if longest and (longest.get("data_waiting_s") or 0) >= LEAST_SHOWN_WAIT_S:
        problems = [
            worker["data_problem"] for worker in (longest, *workers) if worker.get("data_problem")
        ]
        why = f": {printable(problems[0])}" if problems else ""
        return f"{clock(longest['data_waiting_s'])} so far (rank {longest['rank']}{why})"
    means = [timing.get("data_wait_s") for timing in _timings(job)]
    mean_s = max((mean for mean in means if mean is not None), default=metrics.get("data_wait"))
    return "" if mean_s is None else f"{mean_s * 1000:.0f} ms/step"


def loss(value: float) -> str:
    """Format a loss with four decimals, or in scientific notation if it would round to 0."""
    return f"{value:.2e}" if 0 < abs(value) < LEAST_DECIMAL else f"{value:.4f}"


def rate(value: float) -> str:
    """Format samples per second, keeping two significant digits for the low rates of large models."""
    return f"{value:.0f}" if value >= LEAST_WHOLE_RATE else f"{value:.2g}"


def clock(duration_s: float) -> str:
    """Format a duration as ``m:ss`` or ``h:mm:ss``."""
    minutes, seconds = divmod(round(duration_s), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{seconds:02}" if hours else f"{minutes}:{seconds:02}"
