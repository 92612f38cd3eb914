"""API representations of a job's failures and recoveries."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.http.views.jobs import Timestamp, timestamp, timestamp_or_none
from distroml.model import Cause, Incident, Job
from distroml.model.jobs.evidence.rank_lists import unpacked
from distroml.model.jobs.incidents import Remedy
from distroml.runtime.inspection.packing import unpacked_cause
from distroml.runtime.inspection.verdicts.explaining import verdict_on
from distroml.runtime.inspection.verdicts.verdict import Verdict


class IncidentView(Struct, frozen=True, kw_only=True):
    """A failure and the recovery from it, or an anomaly that needed none."""

    number: int
    generation: Annotated[int, Meta(description="generation that failed")]
    next_generation: int | None
    reason: str
    cause: Cause
    collateral: list[int]
    observed_at: Timestamp
    decided_at: Timestamp
    formed_at: Timestamp | None
    recovered_at: Timestamp | None
    first_step_at: Timestamp | None
    highest_step: int
    resume_step: int | None
    steps_lost: Annotated[
        int | None,
        Meta(
            description="completed steps that had to be repeated; null until a generation has resumed"
        ),
    ]
    source: Annotated[str, Meta(description="source of the restored state; empty until known")]
    phases_ms: Annotated[
        dict[str, float],
        Meta(
            description="milliseconds of each finished phase: detect, decide, abort, rendezvous, "
            "restore, first_step; and their total"
        ),
    ]
    remedy: Annotated[
        Remedy | None, Meta(description="remedy for an anomaly; null for other failures")
    ] = None
    ends_generation: Annotated[
        bool, Meta(description="false for an anomaly that caused no separate recovery")
    ] = True
    verdict: Annotated[
        Verdict | None, Meta(description="rank, host and cause in words, with evidence and advice")
    ] = None
    appended: Annotated[
        tuple[str, ...],
        Meta(
            description="some files to which both the failed script and its restart have appended"
        ),
    ] = ()
    may_have_skipped: Annotated[
        bool,
        Meta(description="whether the script resumed from a save that the failure had followed"),
    ] = False


class IncidentList(Struct, frozen=True):
    """A job's incidents, oldest first."""

    job_id: str
    incidents: list[IncidentView]


def incident_list(job: Job, launcher_host: str = "") -> IncidentList:
    """Build the list of a job's incidents with their verdicts. ``launcher_host`` is as in ``HttpSettings``."""
    views = [
        incident_view(incident, verdict_on(job, incident, launcher_host))
        for incident in job.all_incidents
    ]
    return IncidentList(job.job_id, views)


def incident_view(incident: Incident, verdict: Verdict | None = None) -> IncidentView:
    """Build the API representation of an incident, including the progress of its recovery."""
    return IncidentView(
        number=incident.number,
        generation=incident.generation,
        next_generation=incident.next_generation,
        reason=incident.reason,
        cause=unpacked_cause(incident.cause),
        collateral=list(unpacked(incident.collateral)),
        observed_at=timestamp(incident.observed_at),
        decided_at=timestamp(incident.decided_at),
        formed_at=timestamp_or_none(incident.formed_at),
        recovered_at=timestamp_or_none(incident.recovered_at),
        first_step_at=timestamp_or_none(incident.first_step_at),
        highest_step=incident.highest_step,
        resume_step=incident.resume_step,
        steps_lost=incident.steps_lost,
        source=incident.source,
        phases_ms=incident.phases_ms,
        remedy=incident.remedy,
        ends_generation=incident.ends_generation,
        verdict=verdict,
        appended=incident.appended,
        may_have_skipped=incident.may_have_skipped,
    )
