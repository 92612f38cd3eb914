"""Trace spans for a job's lifetime, nested under the span of the request that submitted it. Pure.

As in ``traces.incidents``, a span is created by the node that proposed the log entry which ends it. Span ids are
derived from the replicated state, so the spans of successive leaders form one trace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, Event, Generation, Job, JobStatus
from distroml.model.commands import (
    AbandonCheckpoint,
    CommitCheckpoint,
    CommitFolder,
    Entry,
    Outcome,
)
from distroml.model.jobs.traces import SpanContext, derived_id, parse_traceparent
from distroml.runtime.coordinator.traces.incidents import (
    AttributeValue,
    Span,
    newly_closed,
    trace_of,
)

_WAITS: Final = {JobStatus.QUEUED: "queue", JobStatus.PAUSED: "pause"}
_Details = Mapping[str, AttributeValue | None]


class JobSpan(Struct, frozen=True):
    """A finished span of a job's trace, with its parent."""

    parent: SpanContext
    span: Span
    error: str = ""


class JobWatch:
    """A replica listener that emits the spans of sampled jobs when an entry that this node proposed ends them.

    Args:
        state: returns the replicated state as of the entry being applied.
        ended: called with each finished span in the event loop; it must not block.
    """

    def __init__(
        self,
        node: str,
        incarnation: int,
        state: Callable[[], ClusterState],
        ended: Callable[[JobSpan], None],
    ) -> None:
        self._own = (node, incarnation)
        self._state, self._ended = state, ended
        self._seen = state()
        self._status_since: dict[str, float] = {}
        """When each active job entered its status; ``changed_at`` also moves with other changes."""

    def on_applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Emit the spans that an entry ended; ``entry`` is None for a Raft snapshot."""
        known, self._seen = self._seen.jobs, self._state()
        if entry is None:
            self._status_since.clear()
            return
        job_id = outcome.job_id or ""
        before, after = known.get(job_id), self._seen.jobs.get(job_id)
        if before is None or after is None or before is after or before.terminal:
            return
        since = self._status_since.pop(job_id, before.changed_at)
        if after.status is before.status:
            self._status_since[job_id] = since
        root = after.span_context
        if root and root.sampled and (entry.proposer, entry.incarnation) == self._own:
            for span in _Change(before, after, entry, outcome.index, since, root).ended_spans():
                self._ended(span)


class _Change(Struct, frozen=True):
    """The change that one log entry made to an active job."""

    before: Job
    after: Job
    entry: Entry
    index: int
    status_since: float
    root: SpanContext

    def ended_spans(self) -> Iterator[JobSpan]:
        before, after = self.before, self.after
        if before.status in _WAITS and after.status is not before.status:
            details = {"reason": before.reason}
            yield JobSpan(self.root, self._span(_WAITS[before.status], self.status_since, details))
        yield from self._checkpoints()
        yield from self._generations()
        yield from self._incidents()
        if after.terminal and (request := parse_traceparent(after.traceparent)):
            yield self._job(request)

    def _job(self, request: SpanContext) -> JobSpan:
        job = self.after
        details: _Details = {
            "job.outcome": job.outcome,
            "job.restarts": job.restarts,
            "reason": job.reason,
            "step": job.result.step if job.result else None,
        }
        span = replace(self._span("job", job.created_at, details), span_id=self.root.span_id)
        return JobSpan(request, span, job.reason if job.status is JobStatus.FAILED else "")

    def _generations(self) -> Iterator[JobSpan]:
        job, still_live = self.after, _live_generations(self.after)
        failed = job.failures > self.before.failures or job.status is JobStatus.FAILED
        for number, generation in _live_generations(self.before).items():
            own = self._of_generation(number)
            details: _Details = {
                "generation": number,
                "world_size": len(generation.members),
                "resume_step": generation.resume_step,
                "reason": generation.reason,
            }
            if number not in still_live:
                span = self._span("generation", generation.formed_at, details)
                error = job.reason if failed else ""
                yield JobSpan(self.root, replace(span, span_id=own.span_id), error)
            elif generation.running_at != still_live[number].running_at:
                yield JobSpan(own, self._span("start", generation.formed_at, details))

    def _checkpoints(self) -> Iterator[JobSpan]:
        command, error = self.entry.command, ""
        details: _Details
        match command:
            case CommitCheckpoint(checkpoint=saved):
                details = {"step": saved.step, "checkpoint.size_bytes": saved.size_bytes}
            case AbandonCheckpoint():
                details, error = {"step": command.step}, command.reason
            case CommitFolder() if new := _directories(self.after) - _directories(self.before):
                details = {"checkpoint.directory": max(new)}
            case _:
                return
        # The log records no start time for a quick save or for a script's save.
        was_begun = self.before.status is JobStatus.CHECKPOINTING
        span = self._span("checkpoint", self.status_since if was_begun else self.entry.at, details)
        yield JobSpan(self._of_generation(command.generation), span, error)

    def _incidents(self) -> Iterator[JobSpan]:
        for incident in newly_closed(self.before, self.after):
            recovery = trace_of(self.after, incident)
            span = replace(
                recovery.root,
                name="incident",
                span_id=derived_id(8, self.after.run_id, "incident", incident.number),
                links=(SpanContext(recovery.trace_id, recovery.root.span_id),),
            )
            yield JobSpan(self.root, span, recovery.error)

    def _of_generation(self, number: int) -> SpanContext:
        return self.root.derived(self.after.run_id, "generation", number)

    def _span(self, name: str, began_at: float, details: _Details) -> Span:
        job = self.after
        known: _Details = {
            "job.id": job.job_id,
            "job.name": job.name,
            "run.id": job.run_id,
            "project": job.project,
            **details,
        }
        attributes = {f"distroml.{key}": value for key, value in known.items() if value is not None}
        ended_at = max(began_at, self.entry.at)  # the two may be from different clocks
        return Span(
            name, derived_id(8, job.run_id, name, self.index), began_at, ended_at, attributes
        )


def _live_generations(job: Job) -> dict[int, Generation]:
    both = (job.outgoing, job.generation) if job.status in ASSIGNED else ()
    return {generation.number: generation for generation in both if generation is not None}


def _directories(job: Job) -> set[str]:
    """Return the names of a script's newest checkpoint directories."""
    return {name for part in job.folder.parts for name in part.newest} if job.folder else set()
