"""Ended jobs for a node in memory, by the thousand if need be."""

from __future__ import annotations

import itertools
from typing import Any

from msgspec.structs import replace

from distroml.model import Job, JobStatus, Result
from distroml.spec import convert_spec
from tests.http.node import MemoryNode

_indexes = itertools.count(1)


def ended(
    name: str, metrics: dict[str, float] | None = None, *, at: float = 1000.0, **spec: Any
) -> Job:
    """The job ``name`` with the run ``run-name``: COMPLETED after 100 steps in 10 s with these metrics, or FAILED."""
    index = next(_indexes)
    return Job(
        job_id=name,
        run_id=f"run-{name}",
        spec=convert_spec({"name": name, **spec}),
        status=JobStatus.FAILED if metrics is None else JobStatus.COMPLETED,
        reason="",
        created_at=at - 10,
        started_at=at - 10,
        changed_at=at,
        finished_at=at,
        submit_index=index,
        change_index=index,
        result=None
        if metrics is None
        else Result(state_digest="", step=100, epoch=0, metrics=metrics),
    )


def add(node: MemoryNode, *jobs: Job) -> None:
    state = node.state()
    node.replica.state = replace(state, jobs=state.jobs | {job.job_id: job for job in jobs})
