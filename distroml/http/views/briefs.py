"""The brief view of a job, whose size and cost do not grow with the job. Pure.

It lists only the ranks of one node. What depends on all ranks comes from a ``JobSummary``, which a voter derives.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from distroml.http.services import JobSummary
from distroml.http.views import jobs, positions
from distroml.http.views.positions import Facts
from distroml.model import Generation, Job
from distroml.runtime.history.newest import Newest


def summary_of(job: Job, facts: Facts, newest: Newest, waits_for: str, now: float) -> JobSummary:
    """Sum up an active job, given the reports of all its ranks."""
    ranks = positions.facts_of_job(job, facts)
    return JobSummary(
        generation=job.generation_number,
        newest=newest,
        waits_for=waits_for,
        **jobs.overall_of(job, ranks, positions.present(job, ranks), now),
    )


class Excerpt(Struct, frozen=True):
    """A job as far as it concerns one node."""

    whole: Job
    local: Job
    """The job without the ranks and spares of other nodes."""
    nodes: int
    """The number of nodes with ranks."""


def excerpt_of(job: Job, node: str) -> Excerpt:
    local = replace(job, generation=_on(job.generation, node), outgoing=_on(job.outgoing, node))
    members = job.generation.members if job.generation else ()
    return Excerpt(job, local, len({member.node for member in members}))


def _on(generation: Generation | None, node: str) -> Generation | None:
    if generation is None:
        return None
    members = tuple(member for member in generation.members if member.node == node)
    ranks = {member.rank for member in members}
    return replace(
        generation,
        members=members,
        spares=tuple(spare for spare in generation.spares if spare.node == node),
        joining=tuple(rank for rank in generation.joining if rank in ranks),
    )


def brief_view(
    excerpt: Excerpt, facts: Facts, summary: JobSummary | None, now: float, level: int
) -> jobs.JobView:
    """Build the brief view of a job from the reports of one node's ranks.

    A summary of an earlier generation gives only the metrics.
    """
    job = excerpt.whole
    newest = summary.newest if summary else Newest()
    if summary and summary.generation != job.generation_number:
        summary = None
    waiting = {job.job_id: summary.waits_for if summary else ""}
    view = jobs.job_view(excerpt.local, facts, newest, now, lambda: waiting, level)
    if job.generation and view.current_generation:
        size = {"world_size": len(job.generation.members), "nodes": excerpt.nodes}
        view = replace(view, current_generation=replace(view.current_generation, **size))
    if job.terminal:
        return view
    if summary is None:
        return replace(view, protection=None, checked=None)
    return replace(
        view,
        step=summary.step,
        total_steps=summary.total_steps,
        epoch=summary.epoch,
        eta_s=summary.eta_s,
        not_finite_step=summary.not_finite_step,
        protection=summary.protection,
        checked=summary.checked,
    )
