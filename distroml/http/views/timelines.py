"""The API representation of a job's timeline: how it spent its time, where its ranks ran, and its goodput."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.consensus.accounting.timelines import timeline_of
from distroml.consensus.accounting.timesheets import elapsed, timesheet_of
from distroml.http.views.jobs import Timestamp, timestamp, timestamp_or_none
from distroml.model import CheckpointStatus, FailureKind, Job, JobStatus
from distroml.model.jobs.accounting.timelines import (
    Period,
    RankRange,
    Timeline,
    as_ranges,
    nodes_by_rank,
)
from distroml.model.jobs.accounting.timesheets import Loss, TimePart, Totals

USUAL_START_S = 600.0
_End = Annotated[Timestamp | None, Meta(description="end time; null while ongoing")]


class PeriodView(Struct, frozen=True, kw_only=True):
    """An interval that a job spent on one activity, such as queueing, training or recovering."""

    part: TimePart
    began_at: Timestamp
    ended_at: _End
    generation: Annotated[
        int | None, Meta(description="generation number; null without ranks, or if unknown")
    ]
    reason: Annotated[
        str,
        Meta(
            description="why the period started, abridged; empty if a generation merely started training"
        ),
    ]
    inferred: Annotated[
        bool,
        Meta(
            description="whether the period predates the upgrade to level 13 and was inferred from incidents; it may then include starts, pauses and planned changes"
        ),
    ]


class RanksView(Struct, frozen=True, kw_only=True):
    """Consecutive ranks on one node."""

    first_rank: int
    last_rank: int
    node: str


class PastGenerationView(Struct, frozen=True, kw_only=True):
    """A generation (one fixed set of ranks) in a job's timeline, with the ranks that it added or moved."""

    number: int
    began_at: Timestamp
    ended_at: _End
    ended_because: Annotated[
        str, Meta(description="why the generation ended, abridged; empty while it runs")
    ]
    world_size: int
    placed: Annotated[
        list[RanksView],
        Meta(
            description="ranks that are new or have moved since the previous listed generation; all ranks for the first"
        ),
    ]


class FailureView(Struct, frozen=True, kw_only=True):
    """A summary of a failure and the time that it cost. Summaries are retained longer than full incidents."""

    number: int
    kind: FailureKind
    reason: Annotated[str, Meta(description="cause of the failure, possibly abridged")]
    rank: int | None
    node: str | None
    observed_at: Timestamp
    decided_at: Timestamp
    lost_s: Annotated[
        float | None,
        Meta(
            description="time spent so far on detection, recovery and repeated steps; null if not recorded"
        ),
    ]


class CommitView(Struct, frozen=True, kw_only=True):
    """The commit of a checkpoint, as an event in a job's timeline."""

    step: int
    committed_at: Timestamp
    kept: Annotated[bool, Meta(description="false once the checkpoint is deleted or corrupt")]


class LossView(Struct, frozen=True, kw_only=True):
    """The time and steps that a job lost to failures of one type."""

    kind: FailureKind
    failures: int
    seconds: float
    steps: float


class TimelineView(Struct, frozen=True, kw_only=True):
    """The history of a job's activity and failures. Lists are oldest first; totals cover the job's whole life."""

    job_id: str
    as_of: Annotated[Timestamp, Meta(description="current time, or when the job finished")]
    goodput: Annotated[
        float | None,
        Meta(
            description="fraction of time not lost to starts and failures, excluding time queued or paused; null if no such time was recorded"
        ),
    ]
    seconds: Annotated[dict[str, float], Meta(description="seconds spent on each activity")]
    losses: list[LossView]
    periods: Annotated[
        list[PeriodView],
        Meta(description="recorded periods; there is no data for gaps between them"),
    ]
    dropped_periods: Annotated[int, Meta(description="number of older periods that were discarded")]
    generations: list[PastGenerationView]
    failures: list[FailureView]
    checkpoints: Annotated[
        list[CommitView], Meta(description="the 64 newest checkpoints, plus all retained ones")
    ]


def timeline_view(job: Job, now: float) -> TimelineView:
    """Build a job's timeline as of the Unix time ``now``."""
    timeline = timeline_of(job)
    totals = timesheet_of(job).totals + elapsed(job, now)
    lost_s = sum(totals.losses.values(), Loss()).seconds
    newest_at = timeline.periods[-1].since if timeline.periods else job.created_at
    periods = timeline.periods
    if _seems_to_start(job, totals):
        seconds = dict(totals.seconds)
        seconds[TimePart.STARTING] = seconds.get(TimePart.STARTING, 0.0) + seconds.pop(
            TimePart.TRAINING
        )
        totals = replace(totals, seconds=seconds)
        periods = tuple(
            replace(period, part=TimePart.STARTING) if period.part is TimePart.TRAINING else period
            for period in periods
        )
    return TimelineView(
        job_id=job.job_id,
        as_of=timestamp(max(job.finished_at or now, newest_at)),
        goodput=goodput(totals),
        seconds={part.value: round(totals.seconds.get(part, 0.0), 3) for part in TimePart},
        losses=[
            LossView(
                kind=kind, failures=loss.failures, seconds=round(loss.seconds, 3), steps=loss.steps
            )
            for kind, loss in totals.losses.items()
        ],
        periods=[*_inferred_periods(job, timeline), *_recorded_periods(periods)],
        dropped_periods=timeline.dropped,
        generations=_generations(timeline) or _last_generation(job),
        failures=_failures(job, timeline.periods, lost_s),
        checkpoints=_commits(job, timeline),
    )


def _seems_to_start(job: Job, totals: Totals) -> bool:
    """Return whether a script that has shown no step is still starting, or was when it failed.

    The timesheet counts it as training, since some scripts never show a step.
    """
    has_no_step = job.generation is not None and job.generation.awaits_step and not job.highest_step
    is_young = 0 < totals.seconds.get(TimePart.TRAINING, 0.0) <= USUAL_START_S
    has_succeeded = job.status is JobStatus.COMPLETED or job.waits_for_store
    return has_no_step and is_young and not has_succeeded


def goodput(totals: Totals) -> float | None:
    """Return the fraction of a job's active time that was lost neither to startup nor to failures.

    The formula matches the Prometheus recording rule. The result is None if no active time was counted.
    """
    parts = (TimePart.TRAINING, TimePart.WAITING, TimePart.RECOVERING)
    ran_s = sum(totals.seconds.get(part, 0.0) for part in parts)
    all_s = ran_s + totals.seconds.get(TimePart.STARTING, 0.0)
    lost_s = sum(totals.losses.values(), Loss()).seconds
    return round(max(0.0, ran_s - lost_s) / all_s, 6) if all_s > 0 else None


def _recorded_periods(periods: Sequence[Period]) -> Iterator[PeriodView]:
    for index, period in enumerate(periods, 1):
        if period.part is not None:
            yield PeriodView(
                part=period.part,
                began_at=timestamp(period.since),
                ended_at=timestamp(periods[index].since) if index < len(periods) else None,
                generation=period.generation or None,
                reason=period.reason,
                inferred=False,
            )


class _Transition(NamedTuple):
    """A job's transition to an activity, inferred from its incidents. None marks an unknown time or activity."""

    at: float | None
    part: TimePart | None
    generation: int | None = None
    reason: str = ""


def _inferred_periods(job: Job, timeline: Timeline) -> Iterator[PeriodView]:
    if timeline.dropped:
        return
    until = timeline.periods[0].since if timeline.periods else job.finished_at or job.changed_at
    transitions = [
        (transition.at, transition)
        for transition in _transitions(job)
        if transition.at is not None and transition.at < until
    ]
    for (began_at, transition), (ended_at, _) in pairwise(
        [*transitions, (until, _Transition(until, None))]
    ):
        if transition.part is not None and began_at < ended_at:
            yield PeriodView(
                part=transition.part,
                began_at=timestamp(began_at),
                ended_at=timestamp(ended_at),
                generation=transition.generation,
                reason=transition.reason,
                inferred=True,
            )


def _transitions(job: Job) -> Iterator[_Transition]:
    numbers = {incident.number for incident in job.incidents}

    def training_after(number: int) -> TimePart | None:
        """Return TRAINING for the period after an incident, or None if the next incident is no longer retained."""
        return TimePart.TRAINING if number == job.failures or number + 1 in numbers else None

    yield _Transition(job.created_at, TimePart.QUEUED)
    yield _Transition(job.started_at, training_after(0))
    for incident in job.incidents:
        yield _Transition(incident.decided_at, TimePart.WAITING, None, incident.reason)
        yield _Transition(incident.formed_at, TimePart.RECOVERING, incident.next_generation)
        if training_after(incident.number) or incident.recovered_at is not None:
            yield _Transition(incident.recovered_at, training_after(incident.number))
        else:
            yield _Transition(incident.formed_at or incident.decided_at, None)


def _generations(timeline: Timeline) -> list[PastGenerationView]:
    """Reconstruct a timeline's generations, oldest first.

    They are computed newest first, because each period records only where ranks were before it.
    """
    groups = [list(same) for _, same in groupby(timeline.periods, lambda period: period.generation)]
    firsts: list[Period | None] = [*(group[0] for group in groups), None]
    spans = [(start, end) for start, end in pairwise(firsts) if start and start.generation]
    nodes, views = nodes_by_rank(timeline.places), []
    for index in reversed(range(len(spans))):
        first, end = spans[index]
        earlier = nodes_by_rank(first.before)
        known = spans[index - 1][0].world_size if index else 0
        new = {
            *range(known, first.world_size),
            *(rank for rank in earlier if rank < first.world_size),
        }
        views.append(
            PastGenerationView(
                number=first.generation,
                began_at=timestamp(first.since),
                ended_at=timestamp(end.since) if end else None,
                ended_because=end.reason if end else "",
                world_size=first.world_size,
                placed=_ranks(
                    as_ranges((rank, nodes[rank]) for rank in sorted(new & nodes.keys()))
                ),
            )
        )
        nodes |= earlier
    return views[::-1]


def _last_generation(job: Job) -> list[PastGenerationView]:
    """Return the only known generation of a job that finished before timelines were recorded."""
    last = job.generation
    if last is None or job.timeline is not None or not job.terminal:
        return []
    failure = next(
        (incident for incident in job.incidents if incident.generation == last.number), None
    )
    view = PastGenerationView(
        number=last.number,
        began_at=timestamp(last.formed_at),
        ended_at=timestamp_or_none(failure.decided_at if failure else job.finished_at),
        ended_because=failure.reason if failure else job.reason,
        world_size=len(last.members),
        placed=_ranks(as_ranges((member.rank, member.node) for member in last.members)),
    )
    return [view]


def _ranks(ranges: Sequence[RankRange]) -> list[RanksView]:
    return [
        RanksView(first_rank=span.first, last_rank=span.first + span.count - 1, node=span.node)
        for span in ranges
    ]


def _failures(job: Job, periods: Sequence[Period], lost_s: float) -> list[FailureView]:
    views: dict[int, FailureView] = {}
    for period in reversed(periods):
        if (mark := period.failure) is not None:
            views[mark.number] = FailureView(
                number=mark.number,
                kind=mark.kind,
                reason=period.reason
                or f"a failure of the kind {mark.kind}; its reason is no longer kept",
                rank=mark.rank,
                node=mark.node,
                observed_at=timestamp(mark.observed_at),
                decided_at=timestamp(period.since),
                lost_s=round(max(0.0, lost_s - mark.lost_before_s), 3),
            )
            lost_s = mark.lost_before_s
    for incident in job.incidents:  # incidents also include the result of a GPU probe
        marked = views.get(incident.number)
        views[incident.number] = FailureView(
            number=incident.number,
            kind=incident.cause.kind,
            reason=incident.reason,
            rank=incident.cause.rank,
            node=incident.cause.node,
            observed_at=timestamp(incident.observed_at),
            decided_at=timestamp(incident.decided_at),
            lost_s=marked.lost_s if marked else None,
        )
    return [views[number] for number in sorted(views)]


def _commits(job: Job, timeline: Timeline) -> list[CommitView]:
    committed = (
        checkpoint
        for checkpoint in job.checkpoints
        if checkpoint.status is CheckpointStatus.COMMITTED
    )
    kept = {(checkpoint.committed_at, checkpoint.step) for checkpoint in committed}
    return [
        CommitView(step=step, committed_at=timestamp(at), kept=(at, step) in kept)
        for at, step in sorted({*kept, *timeline.commits})
    ]
