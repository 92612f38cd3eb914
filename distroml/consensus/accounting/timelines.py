"""Pure functions that record job changes in the job's timeline, using only log timestamps.

The limits here determine the contents of the replicated state, so changing one requires a new feature level.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.accounting.timesheets import part_of, start_ended_at, timesheet_of
from distroml.model import Generation, Job
from distroml.model.jobs.accounting.timelines import (
    FailureMark,
    Period,
    Timeline,
    as_ranges,
    nodes_by_rank,
)
from distroml.model.jobs.accounting.timesheets import Loss, TimePart
from distroml.model.levels import Feature

MAX_PERIODS: Final = 256
"""The maximum number of periods in a timeline. One failure adds three."""
MAX_RANGES: Final = 2048
"""The maximum number of rank ranges that a timeline stores to record earlier placements.

The oldest periods are dropped to meet the limit, but never the newest.
"""
MAX_COMMITS: Final = 64
MAX_REASON_CHARS: Final = 240
MAX_ENDED_REASONS: Final = 48
"""The number of recent periods that retain their reason once a job has finished.

Older reasons are dropped because the state holds thousands of finished jobs.
"""
WITH_RANKS: Final = (TimePart.STARTING, TimePart.TRAINING, TimePart.RECOVERING)


def timeline_of(job: Job) -> Timeline:
    """Return a job's timeline.

    If the job has not changed since its submission, or since the upgrade that added timelines, the result has only the
    current period.
    """
    if job.timeline is not None:
        return job.timeline
    part = part_of(job)
    if part is None:
        return Timeline()
    since, ranks = timesheet_of(job).since, _ranks_of(job, part)
    if ranks is None:
        return Timeline(periods=(Period(since, part),))
    since = max(since, ranks.running_at or 0.0)
    period = Period(since, part, ranks.number, _short(ranks.reason), len(ranks.members))
    places = as_ranges((member.rank, member.node) for member in ranks.members)
    return Timeline(periods=(period,), places=places)


def recorded(level: int, before: Job, job: Job) -> Job:
    """Return ``job`` with the change from ``before`` recorded in its timeline."""
    if level < Feature.TIMELINES or before.terminal:
        return job
    timeline = known = timeline_of(before)
    part, last = part_of(job), known.periods[-1]
    ranks = _ranks_of(job, part)
    if part is not last.part or (ranks.number if ranks else 0) != last.generation:
        timeline = _bounded(_with_period(timeline, before, job, ranks))
    elif ranks and before.training_generation and ranks.reason != before.training_generation.reason:
        timeline = _with_reason(timeline, ranks)
    if (trains_since := start_ended_at(before, job)) is not None:
        timeline = _with_last_period_since(timeline, max(trains_since, last.since))
    if job.checkpoints is not before.checkpoints and _has_committed(before, job):
        commits = (*timeline.commits, (job.changed_at, job.committed_step))
        timeline = replace(timeline, commits=commits[-MAX_COMMITS:])
    if job.terminal and len(timeline.periods) > MAX_ENDED_REASONS:
        timeline = _of_ended(timeline)
    return job if timeline is known else replace(job, timeline=timeline)


def _ranks_of(job: Job, part: TimePart | None) -> Generation | None:
    return job.training_generation if part in WITH_RANKS or job.waits_for_store else None


def _has_committed(before: Job, job: Job) -> bool:
    was = (before.committed_step, before.committed_generation)
    return (job.committed_step, job.committed_generation) != was


def _with_period(timeline: Timeline, before: Job, job: Job, ranks: Generation | None) -> Timeline:
    last, places = timeline.periods[-1], timeline.places
    # Two nodes' clocks may differ.
    period = Period(max(job.changed_at, last.since), part_of(job))
    if ranks is None:
        period = replace(period, reason=_short(job.reason))
    else:
        period = replace(period, generation=ranks.number, world_size=len(ranks.members))
    if ranks is not None and ranks.number != last.generation:
        nodes = {member.rank: member.node for member in ranks.members}
        left = (
            placement
            for placement in nodes_by_rank(places).items()
            if nodes.get(placement[0]) != placement[1]
        )
        period = replace(period, reason=_short(ranks.reason), before=as_ranges(left))
        places = as_ranges(nodes.items())
    if job.waits_for_store:
        period = replace(period, reason=_short(job.unstored_text))
    if job.failures > before.failures:
        period = replace(period, failure=_mark(before, job))
    return replace(timeline, periods=(*timeline.periods, period), places=places)


def _with_last_period_since(timeline: Timeline, since: float) -> Timeline:
    *earlier, last = timeline.periods
    return replace(timeline, periods=(*earlier, replace(last, since=since)))


def _mark(before: Job, job: Job) -> FailureMark:
    incident, lost = job.incidents[-1], sum(timesheet_of(before).totals.losses.values(), Loss())
    cause = incident.cause
    return FailureMark(
        incident.number, cause.kind, cause.rank, cause.node, incident.observed_at, lost.seconds
    )


def _with_reason(timeline: Timeline, ranks: Generation) -> Timeline:
    """Update the reason in the periods of a generation.

    For scripts, the outcome of a restart is added to the generation's reason later.
    """
    periods = tuple(
        replace(period, reason=_short(ranks.reason))
        if period.generation == ranks.number and period.reason
        else period
        for period in timeline.periods
    )
    return replace(timeline, periods=periods)


def _bounded(timeline: Timeline) -> Timeline:
    periods = timeline.periods
    first = max(0, len(periods) - MAX_PERIODS)
    ranges = sum([len(period.before) for period in periods[first:]])
    while ranges > MAX_RANGES and first < len(periods) - 1:
        ranges -= len(periods[first].before)
        first += 1
    return replace(timeline, periods=periods[first:], dropped=timeline.dropped + first)


def _of_ended(timeline: Timeline) -> Timeline:
    older = (replace(period, reason="") for period in timeline.periods[:-MAX_ENDED_REASONS])
    return replace(timeline, periods=(*older, *timeline.periods[-MAX_ENDED_REASONS:]))


def _short(reason: str) -> str:
    """Shorten a reason in the middle, because its end says how the run continues."""
    if len(reason) <= MAX_REASON_CHARS:
        return reason
    half = MAX_REASON_CHARS // 2
    return f"{reason[: half - 1]}…{reason[-half:]}"
