"""What is known of a job while it is watched: its document and the events of its stream, folded together.

``JobProgress`` is the state (no I/O), ``render`` its rich view, ``line`` its plain one. ``watch``
and the demo feed and show it.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any

from distroml.client.job_document import NOT_FINITE, numbers, shown_status
from distroml.common.text.printable import printable
from distroml.common.text.sizes import size
from distroml.model import WAITING, JobStatus

if TYPE_CHECKING:
    from rich.console import RenderableType

    from distroml.client import types

MAX_CHANGES = 8
"""State changes that are shown."""
_SAVING = "CHECKPOINTING"
_TRAINING = "TRAINING"
LEAST_DECIMAL = 0.001
LEAST_WHOLE_RATE = 10
LEAST_SHOWN_WAIT_S = 1.0
"""A shorter wait for data is over before anybody has read of it."""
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
    """A job as it was last heard of.

    Args:
        job: its document, as ``GET /api/jobs/{id}`` returns it.
    """

    def __init__(self, job: types.JobView) -> None:
        self.job = job
        self.metrics: dict[str, float] = {}
        self.status = ""
        self.changes: deque[tuple[str, str]] = deque(maxlen=MAX_CHANGES)
        self._reached_in = job.get("generation", 0)
        """The generation that came to the step that is shown."""
        self.refresh(job)

    def refresh(self, job: types.JobView) -> None:
        """Take a newer document of the job."""
        self.job = job
        self.metrics.update(numbers(job.get("metrics") or {}, job.get(NOT_FINITE)))
        self._change(shown_status(job), job.get("reason", ""))

    def apply(self, event: types.StreamMessage) -> None:
        """Take an event of the stream."""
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
                self._go_back()

    def _measured(self, event: types.MetricMessage) -> None:
        """Take the metrics of a step, unless they are a repeat from a rank that took over, or a
        node that was unavailable."""
        if event["generation"] < self._reached_in or event["step"] < self.job["step"]:
            return
        self._reached_in = event["generation"]
        self.job["step"], self.job["epoch"] = event["step"], event["epoch"]
        # Only the metrics of an event are floats or null.
        values = {n: value for n, value in event.items() if isinstance(value, float | None)}
        self.metrics.update(numbers(values, event.get(NOT_FINITE)))

    def _go_back(self) -> None:
        """If a new generation has to redo steps, show the step that it is at, and say so."""
        generation = self.job["generation"]
        steps = [one["step"] for one in self.job["workers"] if one["phase"] == _TRAINING]
        if generation > self._reached_in and steps and max(steps) < self.job["step"]:
            self._reached_in, self.job["step"] = generation, max(steps)
            reason = f"generation {generation} resumes from an earlier step"
            self.changes.append((self.status, reason))

    def facts(self) -> dict[str, str]:
        """What stands beside the progress bar, in its order."""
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
        if job.get("spec", {}).get("script"):  # its epochs and checkpoints are its own matter
            del facts["epoch"]
            facts["standby"] = standby(job)
        else:
            facts["checkpoint"] = "none" if newest is None else f"step {newest}"
        if sent := traffic(job):
            facts["sent"] = sent
        return facts

    def workers(self) -> list[str]:
        """Each rank, such as ``0 on a (TRAINING)``."""
        return [
            printable(f"{worker['rank']} on {worker['node']} ({worker['phase']})")
            for worker in self.job.get("workers") or ()
        ]

    def line(self) -> str:
        """Everything that changes, on one line."""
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
    """The live picture of a job."""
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


def standby(job: types.JobView) -> str:
    """How many ranks of a script have a process ready to take over, and the memory that those hold."""
    if not job["spec"]["standby"]:
        return "off"
    waiting = [one for worker in job["workers"] if (one := worker.get("standby"))]
    if not waiting:
        return "none"
    ready = sum(one["ready"] for one in waiting)
    memory_bytes = sum(one["memory_bytes"] for one in waiting)
    return f"{ready} of {len(job['workers'])} ready, {size(memory_bytes)}"


def _timings(job: types.JobView) -> list[types.StepTiming]:
    return [one for worker in job.get("workers") or () if (one := worker.get("timing"))]


def traffic(job: types.JobView) -> str:
    """What all ranks together send in a step; empty if that is nothing, or not known."""
    timings = _timings(job)
    sent = sum(one.get("bytes_sent") or 0 for one in timings)
    uncompressed = sum(one.get("bytes_uncompressed") or 0 for one in timings)
    beside = "" if sent == uncompressed else f" ({size(uncompressed)} uncompressed)"
    return f"{size(sent)}/step{beside}" if sent else ""


def data_wait(job: types.JobView, metrics: dict[str, float]) -> str:
    """The wait for registered datasets that is in progress, else that of a step; empty where none are read."""
    workers = job.get("workers") or ()
    longest = max(workers, key=lambda one: one.get("data_waiting_s") or 0, default=None)
    if longest and (longest.get("data_waiting_s") or 0) >= LEAST_SHOWN_WAIT_S:
        problems = [one["data_problem"] for one in (longest, *workers) if one.get("data_problem")]
        why = f": {printable(problems[0])}" if problems else ""
        return f"{clock(longest['data_waiting_s'])} so far (rank {longest['rank']}{why})"
    means = [one.get("data_wait_s") for one in _timings(job)]
    mean_s = max((one for one in means if one is not None), default=metrics.get("data_wait"))
    return "" if mean_s is None else f"{mean_s * 1000:.0f} ms/step"


def loss(value: float) -> str:
    """Format a loss with four decimals, or in scientific notation if it would round to 0."""
    return f"{value:.2e}" if 0 < abs(value) < LEAST_DECIMAL else f"{value:.4f}"


def rate(value: float) -> str:
    """Samples a second; a large model may take seconds for one."""
    return f"{value:.0f}" if value >= LEAST_WHOLE_RATE else f"{value:.2g}"


def clock(duration_s: float) -> str:
    """A duration as ``m:ss`` or ``h:mm:ss``."""
    minutes, seconds = divmod(round(duration_s), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{seconds:02}" if hours else f"{minutes}:{seconds:02}"
