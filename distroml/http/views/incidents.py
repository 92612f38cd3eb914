"""What the API shows of a job's failures and recoveries. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.http.views.jobs import Timestamp, timestamp, timestamp_or_none
from distroml.model import Cause, Incident
from distroml.model.jobs.incidents import Remedy


class IncidentView(Struct, frozen=True, kw_only=True):
    """A failure and the recovery from it, or an anomaly that needed none."""

    number: int
    generation: Annotated[int, Meta(description="the one that failed")]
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
        int | None, Meta(description="completed steps done again; null until a generation resumed")
    ]
    source: Annotated[str, Meta(description="where the state came from; empty until it is known")]
    phases_ms: Annotated[
        dict[str, float],
        Meta(
            description="milliseconds of each finished phase: detect, decide, abort, rendezvous, "
            "restore, first_step; and their total"
        ),
    ]
    remedy: Annotated[
        Remedy | None, Meta(description="what an anomaly called for; null for other failures")
    ] = None
    ends_generation: Annotated[
        bool, Meta(description="false for an anomaly without a recovery of its own")
    ] = True


class IncidentList(Struct, frozen=True):
    job_id: str
    incidents: list[IncidentView]


def incident_view(one: Incident) -> IncidentView:
    """One failure with its recovery so far."""
    return IncidentView(
        number=one.number,
        generation=one.generation,
        next_generation=one.next_generation,
        reason=one.reason,
        cause=one.cause,
        collateral=list(one.collateral),
        observed_at=timestamp(one.observed_at),
        decided_at=timestamp(one.decided_at),
        formed_at=timestamp_or_none(one.formed_at),
        recovered_at=timestamp_or_none(one.recovered_at),
        first_step_at=timestamp_or_none(one.first_step_at),
        highest_step=one.highest_step,
        resume_step=one.resume_step,
        steps_lost=one.steps_lost,
        source=one.source,
        phases_ms=one.phases_ms,
        remedy=one.remedy,
        ends_generation=one.ends_generation,
    )
