"""Turns an incident into a trace: one span for the recovery and one for each of its phases. Pure.

An incident *closes* when all ranks of the next generation have completed a step, when that generation fails too, or
when the run ends. ``IncidentWatch`` sees it close in the replicated log. Each node applies every entry, so the node that
*proposed* the closing one makes the trace: one entry has one proposer, whoever leads by then, and a restarted node has
another incarnation. So a trace is made at most once, and lost only with the node that was about to make it. Its ids
follow from the run and the incident's number: should two nodes ever make the same trace, it is the same one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.model import Event, Incident, Job, JobStatus
from distroml.model.commands import Entry, Outcome
from distroml.model.jobs.evidence.rank_lists import unpacked
from distroml.model.jobs.traces import SpanContext, derived_id

ROOT_NAME: Final = "recovery"
AttributeValue = str | int | float | bool | tuple[int, ...]


class Span(Struct, frozen=True):
    """An interval of a trace; times are Unix seconds."""

    name: str
    span_id: int
    """The 64-bit span id."""
    began_at: float
    ended_at: float
    attributes: Mapping[str, AttributeValue] = {}
    links: tuple[SpanContext, ...] = ()
    """Related spans of other traces."""


class IncidentTrace(Struct, frozen=True):
    """All spans of one incident."""

    trace_id: int
    """The 128-bit trace id."""
    root: Span
    phases: tuple[Span, ...]
    error: str
    """Why the run did not recover; empty if it did, or if it finished without failing."""


class IncidentWatch:
    """A replica listener that emits a trace for each incident closed by an entry that this node proposed.

    Args:
        state: returns the replicated state as of the entry being applied.
        closed: called with each trace in the event loop; it must not block.
    """

    def __init__(
        self,
        node: str,
        incarnation: int,
        state: Callable[[], ClusterState],
        closed: Callable[[IncidentTrace], None],
    ) -> None:
        self._own = (node, incarnation)
        self._state, self._closed = state, closed
        self._seen = state()

    def on_applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Emit the traces of incidents that an entry closed; ``entry`` is None for a Raft snapshot."""
        before, self._seen = self._seen, self._state()
        if entry is None or (entry.proposer, entry.incarnation) != self._own:
            return
        job = self._seen.jobs.get(outcome.job_id or "")
        if job is None:
            return
        for incident in newly_closed(before.jobs.get(job.job_id), job):
            self._closed(trace_of(job, incident))


def newly_closed(before: Job | None, after: Job) -> list[Incident]:
    """Return the incidents that the change from ``before`` to ``after`` closed."""
    was = set(_closed_numbers(before)) if before is not None else set()
    now = _closed_numbers(after)
    return [
        incident
        for incident in after.incidents
        if incident.number in now and incident.number not in was
    ]


def _closed_numbers(job: Job) -> list[int]:
    last = job.incidents[-1].number if job.incidents else 0
    return [
        incident.number
        for incident in job.incidents
        if incident.first_step_at is not None or incident.number != last or job.terminal
    ]


def trace_of(job: Job, incident: Incident) -> IncidentTrace:
    """Build the trace of a job's closed incident."""
    ended = _ending(job, incident)
    phases = incident.phases
    ended_at = max([ended.at, incident.observed_at, *(end for _, end in phases.values())])
    root = _span(job, incident, ROOT_NAME, incident.observed_at, ended_at)
    attributes = _attributes(job, incident) | {"distroml.incident.outcome": ended.outcome}
    links = (context,) if (context := job.span_context) else ()
    return IncidentTrace(
        trace_id=derived_id(16, job.run_id, incident.number),
        root=Span(root.name, root.span_id, root.began_at, root.ended_at, attributes, links),
        phases=tuple(_span(job, incident, name, *span) for name, span in phases.items()),
        error=ended.error,
    )


class _Ending(Struct, frozen=True):
    outcome: str
    at: float
    error: str = ""


def _ending(job: Job, incident: Incident) -> _Ending:
    """Return the outcome that closed an incident, and its time."""
    if incident.first_step_at is not None:
        return _Ending("recovered", incident.first_step_at)
    later = [other for other in job.incidents if other.number > incident.number]
    if later:
        reason = f"incident {later[0].number} came before it was over: {later[0].reason}"
        return _Ending("failed_again", later[0].decided_at, reason)
    over_at = job.finished_at or incident.decided_at
    if job.status is JobStatus.FAILED:
        return _Ending("failed", over_at, job.reason)
    return _Ending(job.status.value.lower(), over_at)


def _attributes(job: Job, incident: Incident) -> dict[str, AttributeValue]:
    cause = incident.cause
    known: dict[str, AttributeValue | None] = {
        "distroml.job.id": job.job_id,
        "distroml.job.name": job.name,
        "distroml.run.id": job.run_id,
        "distroml.generation": incident.generation,
        "distroml.next_generation": incident.next_generation,
        "distroml.incident.number": incident.number,
        "distroml.incident.reason": incident.reason,
        "distroml.steps_lost": incident.steps_lost,
        "distroml.resume_step": incident.resume_step,
        "distroml.state_source": incident.source or None,
        "distroml.collateral_ranks": unpacked(incident.collateral),
        "distroml.cause.kind": cause.kind.value,
        "distroml.cause.rank": cause.rank,
        "distroml.cause.node": cause.node,
        "distroml.cause.signal": cause.signal,
        "distroml.cause.exit_code": cause.exit_code,
        "distroml.cause.error": cause.error,
    }
    return {name: value for name, value in known.items() if value is not None}


def _span(job: Job, incident: Incident, name: str, began_at: float, ended_at: float) -> Span:
    return Span(name, derived_id(8, job.run_id, incident.number, name), began_at, ended_at)
