"""Idempotent writes of runs to the archive: any voter may write any change, late or more than once.

Each row has a natural key and the log index that it reflects. That index fences stale writers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from asyncpg import Connection
from msgspec.structs import replace

from distroml.common.decoders import decode_msgpack
from distroml.model import Job
from distroml.runtime.integrations.postgres import rows
from distroml.runtime.integrations.postgres.changes import Change, Run, as_known, is_undone
from distroml.runtime.integrations.postgres.rows import Row

JOB_LOCK: Final = "hashtextextended($1::text || $2::text, 0)"
"""The advisory lock of a cluster's job, held to write or erase it."""

_THE_RUN: Final = "cluster_uid = $1 AND job_id = $2 AND submit_index = $3"
_NOT_OLDER: Final = "stored.log_index <= excluded.log_index"
_CONFLICTS: Final = {
    "runs": ("cluster_uid, job_id, submit_index", "stored.log_index < excluded.log_index"),
    "states": ("run_key, log_index", "stored.inferred"),
    "generations": ("run_key, generation", _NOT_OLDER),
    "incidents": ("run_key, incident", _NOT_OLDER),
    "checkpoints": ("run_key, step, generation", _NOT_OLDER),
}
"""The key columns of each table, and the condition under which a new row replaces the stored one."""
_DROP_REDUNDANT_STATES: Final = """
DELETE FROM states later WHERE run_key = $1 AND inferred AND status = (
    SELECT status FROM states WHERE run_key = $1 AND log_index < later.log_index
    ORDER BY log_index DESC LIMIT 1)
"""
_KEEP_OUTPUT: Final = """
UPDATE incidents SET traceback = $3, last_lines = $4
WHERE run_key = $1 AND incident = $2 AND last_lines IS NULL
"""
_RETIRE_UNLISTED: Final = """
UPDATE checkpoints SET retired_at = $3 WHERE run_key = $1 AND log_index < $2 AND retired_at IS NULL
"""
_SET_APART: Final = """
UPDATE runs SET submit_index = $2, record = $3, reason = $4, forgotten_at = coalesce(forgotten_at, now())
WHERE run_key = $1
"""


async def try_lock(connection: Connection, cluster_uid: str, job_id: str) -> bool:
    """Try to acquire the job's write lock for this transaction. Return False if another node holds it."""
    query = f"SELECT pg_try_advisory_xact_lock({JOB_LOCK})"
    return bool(await connection.fetchval(query, cluster_uid, job_id))


async def key_of(connection: Connection, cluster_uid: str, run: Run) -> int | None:
    """Return the run's primary key in the database, or None if it has no row."""
    query, job = f"SELECT run_key FROM runs WHERE {_THE_RUN}", run.job
    key: int | None = await connection.fetchval(query, cluster_uid, job.job_id, job.submit_index)
    return key


async def set_apart_undone(connection: Connection, cluster_uid: str, run: Run) -> None:
    """Preserve a run's archived history that a restore or revival has undone, as a separate deleted run.

    The caller must hold the job's lock.
    """
    if run.job.submit_index >= run.refounded_index:
        return
    query = f"SELECT run_key, record FROM runs WHERE {_THE_RUN} AND log_index < $4"
    job = run.job
    row = await connection.fetchrow(
        query, cluster_uid, job.job_id, job.submit_index, run.refounded_index
    )
    if row and is_undone(stored := decode_msgpack(row["record"], type=Job), job):
        index, reason = (
            stored.change_index,
            rows.text(f"undone by a restore or revival: {stored.reason}"),
        )
        record = replace(run, job=replace(stored, submit_index=index, reason=reason)).record()
        await connection.execute(_SET_APART, row["run_key"], index, record, reason)


async def write_run(
    connection: Connection, cluster_uid: str, run: Run, changes: Sequence[Change], *, whole: bool
) -> int | None:
    """Write a run and its changes, and return its ``run_key``, or None if the run was erased.

    The caller must hold the job's lock.

    Args:
        whole: also write everything in the job's current record, because changes may have been missed.
    """
    erased = f"SELECT true FROM erased_runs WHERE {_THE_RUN}"
    if await connection.fetchval(erased, cluster_uid, run.job.job_id, run.job.submit_index):
        return None
    await _upsert(connection, "runs", [rows.of_run(run)], cluster_uid=cluster_uid)
    key = await key_of(connection, cluster_uid, run)
    assert key is not None
    await _write_changes(connection, key, [*changes, as_known(run)] if whole else changes)
    if whole:
        await connection.execute(_RETIRE_UNLISTED, key, run.index, rows.moment(run.job.changed_at))
    return key


async def _write_changes(connection: Connection, key: int, changes: Sequence[Change]) -> None:
    tables: dict[str, list[Row]] = {name: [] for name in _CONFLICTS}
    outputs = {}
    for change in changes:
        index = change.index
        tables["states"] += map(rows.of_state, change.states)
        tables["generations"] += (
            rows.of_generation(generation, index) for generation in change.generations
        )
        tables["incidents"] += (rows.of_incident(incident, index) for incident in change.incidents)
        tables["checkpoints"] += (
            rows.of_checkpoint(checkpoint, index) for checkpoint in change.checkpoints
        )
        tables["checkpoints"] += (
            rows.of_checkpoint(retired, index, change.at) for retired in change.retired
        )
        for incident in change.incidents:
            if any(output := rows.output_of(incident)):
                outputs[incident.number] = (key, incident.number, *output)
    for table, new in tables.items():
        if new:
            await _upsert(connection, table, new, run_key=key)
    if outputs:  # not fenced: a finished job drops most output, so older versions have more
        await connection.executemany(_KEEP_OUTPUT, outputs.values())
    if tables["states"]:
        await connection.execute(_DROP_REDUNDANT_STATES, key)


async def _upsert(connection: Connection, table: str, new: Sequence[Row], **shared: object) -> None:
    key, replaces = _CONFLICTS[table]
    columns = [*shared, *new[0]]
    placeholders = ", ".join(f"${number + 1}" for number in range(len(columns)))
    updates = ", ".join(f"{name} = excluded.{name}" for name in new[0])
    await connection.executemany(
        f"INSERT INTO {table} AS stored ({', '.join(columns)}) VALUES ({placeholders}) "
        f"ON CONFLICT ({key}) DO UPDATE SET {updates} WHERE {replaces}",
        [(*shared.values(), *row.values()) for row in new],
    )
