"""What the API shows of a job's past: what it did when, where its ranks were, and its goodput. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from distroml.consensus.accounting.timelines import timeline_of
from distroml.consensus.accounting.timesheets import elapsed, timesheet_of
from distroml.http.views.jobs import Timestamp, timestamp, timestamp_or_none
from distroml.model import CheckpointStatus, FailureKind, Job
from distroml.model.jobs.accounting.timelines import (
    Period,
    RankRange,
    Timeline,
    as_ranges,
    nodes_by_rank,
)
from distroml.model.jobs.accounting.timesheets import Loss, TimePart, Totals

_End = Annotated[Timestamp | None, Meta(description="null while it lasts")]


class PeriodView(Struct, frozen=True, kw_only=True):
    """A time in which the job did one thing."""

    part: TimePart
    began_at: Timestamp
    ended_at: _End
    generation: Annotated[int | None, Meta(description="null without ranks, or if it is not known")]
    reason: Annotated[
        str,
        Meta(description="why it began, shortened; empty if a generation only began to train"),
    ]
    inferred: Annotated[
        bool,
        Meta(
            description="from the job's incidents, since it lies before the upgrade to level 13; "
            "it may include starts, pauses and planned changes"
        ),
    ]


class RanksView(Struct, frozen=True, kw_only=True):
    """Consecutive ranks on one node."""

    first_rank: int
    last_rank: int
    node: str


class PastGenerationView(Struct, frozen=True, kw_only=True):
    """One fixed set of ranks."""

    number: int
    began_at: Timestamp
    ended_at: _End
    ended_because: Annotated[str, Meta(description="shortened; empty while it lasts")]
    world_size: int
    placed: Annotated[
        list[RanksView],
        Meta(
            description="the ranks that are new, or on another node than in the generation listed "
            "before; all ranks of the first one"
        ),
    ]


class FailureView(Struct, frozen=True, kw_only=True):
    """An incident in short. More of these are kept than of incidents."""

    number: int
    kind: FailureKind
    reason: Annotated[str, Meta(description="may be shortened")]
    rank: int | None
    node: str | None
    observed_at: Timestamp
    decided_at: Timestamp
    lost_s: Annotated[
        float | None,
        Meta(description="time so far to detect it, recover and repeat steps; null: not recorded"),
    ]


class CommitView(Struct, frozen=True, kw_only=True):
    """When a checkpoint was committed."""

    step: int
    committed_at: Timestamp
    kept: Annotated[bool, Meta(description="false once it is deleted or corrupt")]


class LossView(Struct, frozen=True, kw_only=True):
    """What the failures of one kind have cost."""

    kind: FailureKind
    failures: int
    seconds: float
    steps: float


class TimelineView(Struct, frozen=True, kw_only=True):
    """The past of a job. Lists are oldest first; the totals cover its whole life."""

    job_id: str
    as_of: Annotated[Timestamp, Meta(description="now, or when the job ended")]
    goodput: Annotated[
        float | None,
        Meta(
            description="of the time outside the queue and pauses, the share that went neither "
            "into starts nor into failures; null if no such time was counted"
        ),
    ]
    seconds: Annotated[dict[str, float], Meta(description="by part")]
    losses: list[LossView]
    periods: Annotated[list[PeriodView], Meta(description="nothing is known of a gap between two")]
    dropped_periods: Annotated[int, Meta(description="older ones that are no longer kept")]
    generations: list[PastGenerationView]
    failures: list[FailureView]
    checkpoints: Annotated[
        list[CommitView], Meta(description="the 64 newest, and all that are kept")
    ]


def timeline_view(job: Job, now: float) -> TimelineView:
    """At ``now`` in Unix seconds."""
    timeline = timeline_of(job)
    totals = timesheet_of(job).totals + elapsed(job, now)
    lost_s = sum(totals.losses.values(), Loss()).seconds
    newest_at = timeline.periods[-1].since if timeline.periods else job.created_at
    return TimelineView(
        job_id=job.job_id,
        as_of=timestamp(max(job.finished_at or now, newest_at)),
        goodput=goodput(totals),
        seconds={part.value: round(totals.seconds.get(part, 0.0), 3) for part in TimePart},
        losses=[
            LossView(
                kind=kind, failures=one.failures, seconds=round(one.seconds, 3), steps=one.steps
            )
            for kind, one in totals.losses.items()
        ],
        periods=[*_inferred_periods(job, timeline), *_recorded_periods(timeline.periods)],
        dropped_periods=timeline.dropped,
        generations=_generations(timeline) or _last_generation(job),
        failures=_failures(job, timeline.periods, lost_s),
        checkpoints=_commits(job, timeline),
    )


def goodput(totals: Totals) -> float | None:
    """As the recording rule for Prometheus has it."""
    parts = (TimePart.TRAINING, TimePart.WAITING, TimePart.RECOVERING)
    ran_s = sum(totals.seconds.get(part, 0.0) for part in parts)
    all_s = ran_s + totals.seconds.get(TimePart.STARTING, 0.0)
    lost_s = sum(totals.losses.values(), Loss()).seconds
    return round(max(0.0, ran_s - lost_s) / all_s, 6) if all_s > 0 else None


def _recorded_periods(periods: Sequence[Period]) -> Iterator[PeriodView]:
    for index, one in enumerate(periods, 1):
        if one.part is not None:
            yield PeriodView(
                part=one.part,
                began_at=timestamp(one.since),
                ended_at=timestamp(periods[index].since) if index < len(periods) else None,
                generation=one.generation or None,
                reason=one.reason,
                inferred=False,
            )


class _Turn(NamedTuple):
    """From then on the job did this. None: not known."""

    at: float | None
    part: TimePart | None
    generation: int | None = None
    reason: str = ""


def _inferred_periods(job: Job, timeline: Timeline) -> Iterator[PeriodView]:
    if timeline.dropped:
        return
    until = timeline.periods[0].since if timeline.periods else job.finished_at or job.changed_at
    turns = [(one.at, one) for one in _turns(job) if one.at is not None and one.at < until]
    for (began_at, one), (ended_at, _) in pairwise([*turns, (until, _Turn(until, None))]):
        if one.part is not None and began_at < ended_at:
            yield PeriodView(
                part=one.part,
                began_at=timestamp(began_at),
                ended_at=timestamp(ended_at),
                generation=one.generation,
                reason=one.reason,
                inferred=True,
            )


def _turns(job: Job) -> Iterator[_Turn]:
    numbers = {one.number for one in job.incidents}

    def training_after(number: int) -> TimePart | None:
        """Unless the failure that ended it is no longer kept."""
        return TimePart.TRAINING if number == job.failures or number + 1 in numbers else None

    yield _Turn(job.created_at, TimePart.QUEUED)
    yield _Turn(job.started_at, training_after(0))
    for one in job.incidents:
        yield _Turn(one.decided_at, TimePart.WAITING, None, one.reason)
        yield _Turn(one.formed_at, TimePart.RECOVERING, one.next_generation)
        if training_after(one.number) or one.recovered_at is not None:
            yield _Turn(one.recovered_at, training_after(one.number))
        else:
            yield _Turn(one.formed_at or one.decided_at, None)


def _generations(timeline: Timeline) -> list[PastGenerationView]:
    """Newest first in the making, since each period says where ranks were before it."""
    groups = [list(same) for _, same in groupby(timeline.periods, lambda one: one.generation)]
    firsts: list[Period | None] = [*(group[0] for group in groups), None]
    spans = [(one, end) for one, end in pairwise(firsts) if one and one.generation]
    nodes, views = nodes_by_rank(timeline.places), []
    for index in reversed(range(len(spans))):
        first, end = spans[index]
        earlier = nodes_by_rank(first.before)
        known = spans[index - 1][0].world_size if index else 0
        new = {*range(known, first.world_size), *(one for one in earlier if one < first.world_size)}
        views.append(
            PastGenerationView(
                number=first.generation,
                began_at=timestamp(first.since),
                ended_at=timestamp(end.since) if end else None,
                ended_because=end.reason if end else "",
                world_size=first.world_size,
                placed=_ranks(as_ranges((one, nodes[one]) for one in sorted(new & nodes.keys()))),
            )
        )
        nodes |= earlier
    return views[::-1]


def _last_generation(job: Job) -> list[PastGenerationView]:
    """All that is known of the ranks of a job that had ended before timelines were recorded."""
    last = job.generation
    if last is None or job.timeline is not None or not job.terminal:
        return []
    failure = next((one for one in job.incidents if one.generation == last.number), None)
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
        RanksView(first_rank=one.first, last_rank=one.first + one.count - 1, node=one.node)
        for one in ranges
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
    for one in job.incidents:  # they also know what came of probing a GPU
        marked = views.get(one.number)
        views[one.number] = FailureView(
            number=one.number,
            kind=one.cause.kind,
            reason=one.reason,
            rank=one.cause.rank,
            node=one.cause.node,
            observed_at=timestamp(one.observed_at),
            decided_at=timestamp(one.decided_at),
            lost_s=marked.lost_s if marked else None,
        )
    return [views[number] for number in sorted(views)]


def _commits(job: Job, timeline: Timeline) -> list[CommitView]:
    good = (one for one in job.checkpoints if one.status is CheckpointStatus.COMMITTED)
    kept = {(one.committed_at, one.step) for one in good}
    return [
        CommitView(step=step, committed_at=timestamp(at), kept=(at, step) in kept)
        for at, step in sorted({*kept, *timeline.commits})
    ]
