"""The JSON of one job. Clients poll it, so it is made again only when something that it shows has changed."""

from __future__ import annotations

import time

import msgspec

from distroml.http.services import Services
from distroml.http.views import jobs as views
from distroml.model import WAITING, Job
from distroml.runtime.history.newest import Newest

MAX_JOBS = 256
"""Beyond these, the body that was kept first is dropped."""


class JobBodies:
    """A job looks the same to all who may read it, so they share its body."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._kept: dict[str, tuple[object, bytes]] = {}

    def of(self, job: Job, newest: Newest) -> bytes:
        """The encoded ``views.job_view``."""
        services, now = self._services, time.time()
        level = services.state().level
        facts = self._facts(job) if job.generation and not job.terminal else {}
        waits_for = services.waiting().get(job.job_id) if job.status in WAITING else None
        # The time only enters the estimate of a job with workers.
        inputs = (job, newest, level, waits_for, facts, int(now) if facts else 0)
        kept = self._kept.get(job.job_id)
        if kept is not None and kept[0] == inputs:
            return kept[1]
        body = msgspec.json.encode(views.job_view(job, facts, newest, now, services.waiting, level))
        self._kept[job.job_id] = inputs, body
        if len(self._kept) > MAX_JOBS:
            del self._kept[next(iter(self._kept))]
        return body

    def _facts(self, job: Job) -> views.Facts:
        observed, generation = self._services.observed(), job.at_work
        nodes = {member.node for member in generation.members} if generation else ()
        return views.facts_of({name: observed[name] for name in nodes if name in observed})
