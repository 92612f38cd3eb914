"""A stand-in for the database, for the tests of access. ``tests/deploy/postgres`` has the real one."""

from distroml.runtime.integrations.postgres.found import ArchivedRun, Points


class ArchiveOfState:
    """Has the jobs that the node has, so none can be erased."""

    def __init__(self, state):
        self._state = state

    async def runs(self, search):
        return [
            ArchivedRun(key=0, job=job, project_uid="", forgotten_at=None, step=1)
            for job in self._state().jobs.values()
            if (search.projects is None or job.project in search.projects)
            and search.reference in (None, job.job_id, job.run_id)
        ]

    async def latest_metrics(self, run, limit):
        return {run.job.name: 1.0}

    async def metric_series(self, run, name, from_step, to_step, max_points):
        return Points((1,), (1.0,), 1)
