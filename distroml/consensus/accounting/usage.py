"""Pure functions that compute resource usage and compare it with project quotas.

The scheduler plans with these values, the handlers make the final check, and the API shows them.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from distroml.model import ADMITTED, Job
from distroml.model.jobs.leftovers import Leftover
from distroml.model.projects import Quota
from distroml.spec import JobSpec
from distroml.spec.gpus import VISIBLE_GPUS

_NOUNS: Final = {"slots": "slot", "gpus": "GPU", "running_jobs": "running job"}


class Usage(Struct, frozen=True, gc=False):
    """The resources that running jobs occupy."""

    slots: int = 0
    gpus: int = 0
    running_jobs: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.slots + other.slots, self.gpus + other.gpus, self.running_jobs + other.running_jobs
        )

    def __sub__(self, other: Usage) -> Usage:
        return self + Usage(-other.slots, -other.gpus, -other.running_jobs)


_NOTHING: Final = Usage()


def takes_gpus(spec: JobSpec) -> bool:
    """Return whether each worker of a job counts as one GPU.

    This includes scripts that select GPUs through an environment variable or a secret.
    """
    if spec.script is None or spec.resources.gpus_per_worker:
        return spec.backend == "nccl"
    return VISIBLE_GPUS in spec.secrets or str(spec.env.get(VISIBLE_GPUS, "")) not in ("", "-1")


def of_workers(count: int, *, gpus: bool, jobs: int = 0) -> Usage:
    """Return the usage of ``count`` workers."""
    return Usage(count, count if gpus else 0, jobs)


def least_of(spec: JobSpec) -> Usage:
    """Return the minimum resources that a job needs to start."""
    return of_workers(spec.resources.fewest, gpus=takes_gpus(spec), jobs=1)


def usage_of(job: Job) -> Usage:
    """Return the quota usage of a job's ranks.

    A recovering job retains its usage, and a rank that is moving counts once.
    """
    if job.status not in ADMITTED:
        return Usage()
    ranks = len(job.generation.members) if job.generation else 0
    if job.outgoing is not None:
        ranks = max(ranks, len(job.outgoing.members))
    return of_workers(ranks, gpus=takes_gpus(job.spec), jobs=1)


def total(usages: Iterable[Usage]) -> Usage:
    """Return the sum of ``usages`` without allocating intermediate objects."""
    slots = gpus = running_jobs = 0
    for usage in usages:
        slots += usage.slots
        gpus += usage.gpus
        running_jobs += usage.running_jobs
    return Usage(slots, gpus, running_jobs)


def spares_of(job: Job) -> Usage:
    """Return the quota usage of a job's spare workers."""
    if job.status not in ADMITTED or job.generation is None:
        return Usage()
    return of_workers(len(job.generation.spares), gpus=takes_gpus(job.spec))


def exceeded(quota: Quota, wanted: Usage, used: Usage = _NOTHING) -> str:
    """Return the first limit that ``wanted`` plus ``used`` exceeds, such as ``4 slots``, or ""."""
    for name, noun in _NOUNS.items():
        limit, more = getattr(quota, name), getattr(wanted, name)
        if limit is not None and more and getattr(used, name) + more > limit:
            return f"{limit} {noun}{'s'[: limit != 1]}"
    return ""


def workers_allowed(quota: Quota, usage: Usage, wanted: int, *, gpus: bool) -> int:
    """Return how many additional workers a quota allows, up to ``wanted``."""
    by_slots = math.inf if quota.slots is None else quota.slots - usage.slots
    by_gpus = math.inf if quota.gpus is None or not gpus else quota.gpus - usage.gpus
    return max(0, int(min(wanted, by_slots, by_gpus)))


def stored_bytes(jobs: Iterable[Job], leftovers: Iterable[Leftover] = ()) -> Counter[str]:
    """Return the bytes of checkpoints, stored files and code, by project.

    Replicas do not count, and shared code counts once.
    """
    stored: Counter[str] = Counter()
    code: defaultdict[str, dict[str | None, int]] = defaultdict(dict)
    for leftover in leftovers:
        stored[leftover.project] += leftover.size_bytes
        if leftover.job and leftover.job.code_bytes:
            code[leftover.project][leftover.job.spec.code] = leftover.job.code_bytes
    for job in jobs:
        size_bytes = job.folder.size_bytes if job.folder else 0
        for checkpoint in job.checkpoints:
            size_bytes += checkpoint.size_bytes
        stored[job.spec.project] += size_bytes
        if job.code_bytes:
            code[job.spec.project][job.spec.code] = job.code_bytes
    stored.update({project: sum(sizes.values()) for project, sizes in code.items()})
    return stored
