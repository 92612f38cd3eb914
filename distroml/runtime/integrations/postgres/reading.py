"""The archive queries behind the API's archive routes. Any node can run them."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import AsyncIterator, Callable
from typing import Final

import msgspec
from asyncpg import Connection

from distroml.common.decoders import decode_msgpack
from distroml.errors import Unavailable
from distroml.model import Job
from distroml.runtime.history.queries import LAST_STEP
from distroml.runtime.history.series import thin
from distroml.runtime.integrations.postgres.database import Database, DatabaseError
from distroml.runtime.integrations.postgres.found import ArchivedRun, Points, Search
from distroml.runtime.integrations.postgres.rows import text
from distroml.runtime.integrations.postgres.writing import JOB_LOCK

CONNECTIONS: Final = 4
MAX_REQUESTS: Final = 16
"""The limit on concurrent queries, so that an unresponsive database cannot use up the API's request slots."""

_RUNS: Final = """
SELECT run_key, record, project_uid, forgotten_at, (
    SELECT last_step FROM metric_ranges WHERE run_key = runs.run_key
    ORDER BY generation DESC, last_step DESC LIMIT 1)
FROM runs WHERE cluster_uid = $1
    AND ($2::jsonb IS NULL OR $2 ->> project = project_uid)
    AND ($3::text IS NULL OR job_id = $3 OR run_id = $3)
    AND ($4::text IS NULL OR project = $4)
    AND ($5::text IS NULL OR name LIKE $5)
    AND ($6::boolean IS NULL OR (forgotten_at IS NOT NULL) = $6)
    AND ($7::bigint IS NULL OR submit_index < $7)
ORDER BY {newest} DESC LIMIT $8
"""
_LATEST: Final = """
SELECT name, value FROM (
    SELECT DISTINCT ON (name) run_key, name, generation, rank, last_step AS step
    FROM metric_ranges WHERE run_key = $1 ORDER BY name, generation DESC, rank LIMIT $2
) newest JOIN metric_points USING (run_key, name, step, generation, rank) ORDER BY name
"""
_SERIES: Final = """
WITH numbered AS (
    SELECT step, value, reported_at, row_number() OVER (ORDER BY step) - 1 AS place, count(*) OVER () AS total
    FROM metrics WHERE run_key = $1 AND name = $2 AND step BETWEEN $3 AND $4
), bucketed AS (
    SELECT *, CASE WHEN total <= $5 OR place IN (0, total - 1) THEN -1 - place
        ELSE (place * (($5 - 2) / 2) - 1) / (total - 2) END AS bucket
    FROM numbered
), ranked AS (
    SELECT *, row_number() OVER (PARTITION BY bucket ORDER BY value, step) AS lowest,
        row_number() OVER (PARTITION BY bucket ORDER BY value DESC, step) AS highest
    FROM bucketed
)
SELECT step, value, total, extract(epoch FROM reported_at)::float8
FROM ranked WHERE 1 IN (lowest, highest) ORDER BY step
"""
"""The query that downsamples a series like ``series.thin``, so that millions of points stay in the database."""
_ERASE: Final = """
WITH gone AS (DELETE FROM runs WHERE run_key = $1 RETURNING cluster_uid, job_id, submit_index)
INSERT INTO erased_runs SELECT * FROM gone
"""
_log = logging.getLogger(__name__)


class Reader:
    """Reads and erases the archived runs of one cluster. Implements ``http.services.Archive``."""

    def __init__(self, database: Database, cluster_uid: Callable[[], str]) -> None:
        self._database, self._cluster_uid = database, cluster_uid
        self._requests = 0

    def close(self) -> None:
        self._database.close()

    async def runs(self, search: Search) -> list[ArchivedRun]:
        projects = search.projects
        texts = (search.reference, search.project, search.name and _like(search.name))
        async with self._transaction() as connection:
            rows = await connection.fetch(
                # Among the runs of one job, the most recently written comes first.
                _RUNS.format(newest="log_index" if search.reference else "submit_index"),
                self._cluster_uid(),
                None if projects is None else msgspec.json.encode(projects).decode(),
                *(value and text(value) for value in texts),
                search.forgotten,
                search.submitted_before,
                search.limit,
            )
        return [
            ArchivedRun(
                key=key,
                job=decode_msgpack(record, type=Job),
                project_uid=project_uid,
                forgotten_at=forgotten_at and forgotten_at.timestamp(),
                step=step or 0,
            )
            for key, record, project_uid, forgotten_at, step in rows
        ]

    async def latest_metrics(self, run: ArchivedRun, limit: int) -> dict[str, float]:
        async with self._transaction() as connection:
            return dict(await connection.fetch(_LATEST, run.key, limit))

    async def metric_series(
        self, run: ArchivedRun, name: str, from_step: int, to_step: int | None, max_points: int
    ) -> Points:
        last = LAST_STEP if to_step is None else to_step
        limit = max(max_points, 4)  # both ends and one bucket
        async with self._transaction() as connection:
            rows = await connection.fetch(_SERIES, run.key, text(name), from_step, last, limit)
        if not rows:
            return Points((), (), 0)
        sampled = (rows[index] for index in thin([row["value"] for row in rows], max_points))
        steps, values, totals, times = zip(*sampled, strict=True)
        return Points(steps, values, totals[0], times)

    async def erase(self, run: ArchivedRun) -> None:
        async with self._transaction() as connection:
            lock = f"SELECT pg_advisory_xact_lock({JOB_LOCK})"
            await connection.execute(lock, self._cluster_uid(), run.job.job_id)
            await connection.execute(_ERASE, run.key)

    @contextlib.asynccontextmanager
    async def _transaction(self) -> AsyncIterator[Connection]:
        if self._requests >= MAX_REQUESTS:
            raise Unavailable("Too many requests wait for the archive's database; try again.")
        self._requests += 1
        try:
            async with self._database.transaction() as connection:
                yield connection
        except DatabaseError as error:
            _log.warning("archive: a request failed: %s", error)
            raise Unavailable(
                "The archive's database cannot be used now; try again later. The node's log says why."
            ) from None
        finally:
            self._requests -= 1


def _like(pattern: str) -> str:
    return re.sub(r"[\\%_]", r"\\\g<0>", pattern).replace("*", "%").replace("?", "_")
