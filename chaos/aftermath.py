"""The last phase of a run: measure the recovery after all faults are healed, and record the outcome of every job.

``settle`` is called with all nodes running. It measures how soon there is a leader and how soon each job resumes, waits
for the jobs to finish, and reads everything that the checkers compare. The undisturbed reference jobs are read again
too, because their results must have survived the faults.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

from chaos.api import Api
from chaos.clients import Recorder
from chaos.ending import END_TIMEOUT_S, read_ended, read_incidents, somewhere, until_ended
from chaos.following import Follower
from chaos.observers import ACTIVE_STATUSES
from chaos.records import Settled, StateDigest
from chaos.specs import RESULT, VICTIM
from chaos.target import Target
from chaos.workload import Workload
from distroml.model import TERMINAL

LEADER_LIMIT_S = 30.0
PROGRESS_LIMIT_S = 60.0
POLL_S = 0.1
STREAM_END_S = 20.0
REFERENCE_STREAM_S = 30.0
DIGEST_LIMIT_S = 20.0
MAX_JOBS = 1000
READ_AT_ONCE = 6

Json = dict[str, Any]


async def settle(
    target: Target,
    workload: Workload,
    *,
    warm: Callable[[], Awaitable[None]] | None = None,
    end_timeout_s: float = END_TIMEOUT_S,
) -> None:
    """Measure the cluster's recovery, wait for all jobs to finish, and record their outcomes.

    Args:
        warm: waits until the nodes can start workers again. That delay depends on the machine, so it does not count as
            recovery time.
        end_timeout_s: the time after which an unfinished job is recorded in its current state and cancelled.
    """
    async with Api() as api:
        leader_s = await _until_led(target, api)
        if warm is not None:
            await warm()
        progress_s = await _until_progress(target, api)
        target.history.write(Settled(at_s=target.clock(), leader_s=leader_s, progress_s=progress_s))
        client = Recorder(target, api, "aftermath", random.Random("aftermath"))
        listed = await _listed(client)
        if listed is None:
            await workload.finish(STREAM_END_S)
            return  # the cluster never recovered, as the measurements show
        await _end_victims(client, listed)
        await until_ended(target, api, listed, end_timeout_s)
        await workload.finish(STREAM_END_S)
        semaphore = asyncio.Semaphore(READ_AT_ONCE)
        async with asyncio.TaskGroup() as group:
            for job_id in await _listed(client) or listed:
                group.create_task(_read(target, api, client, job_id, semaphore))
        await _digests(target, api)


async def _read(
    target: Target, api: Api, client: Recorder, job_id: str, semaphore: asyncio.Semaphore
) -> None:
    """Record a job's incidents, outcome and streams, and cancel the job if it is unfinished."""
    async with semaphore:
        for incident in await read_incidents(target, api, job_id):
            target.history.write(incident)
        job = await read_ended(target, api, job_id)
        target.history.write(job)
        if job.spec_name != VICTIM:
            await _reference_streams(target, job_id)
        if job.state not in TERMINAL:
            await client.cancel(job_id)


async def _until_led(target: Target, api: Api) -> float | None:
    """Return the seconds until a linearizable read names a leader, or None after a timeout."""
    began = target.clock()
    while target.clock() - began < LEADER_LIMIT_S:
        responses = await asyncio.gather(
            *(
                api.get(node.url, "/api/cluster/leader", timeout_s=1.0, consistency="linearizable")
                for node in target.nodes.values()
            )
        )
        if any(response.ok and response.body["leader"] for response in responses):
            return round(target.clock() - began, 3)
        await asyncio.sleep(POLL_S)
    return None


async def _until_progress(target: Target, api: Api) -> dict[str, float | None]:
    """Return the seconds until each active job completed a step or finished, or None for a job that timed out."""
    began = target.clock()
    took: dict[str, float | None] = {}
    last: dict[str, tuple[int, int] | None] = {}
    views = await _under_way(target, api)
    while views and target.clock() - began < PROGRESS_LIMIT_S:
        for view in views:
            job_id, position = view["job_id"], _place(view)
            took.setdefault(job_id, None)
            if view["status"] in TERMINAL or _moved(last.get(job_id), position):
                took[job_id] = round(target.clock() - began, 3)
            last[job_id] = position
        waiting = [job_id for job_id, took_s in took.items() if took_s is None]
        if not waiting:
            break
        await asyncio.sleep(POLL_S)
        views = [
            response.body
            for job_id in waiting
            if (response := await somewhere(target, api, f"/api/jobs/{job_id}")).ok
        ] or views
    return took


def _moved(before: tuple[int, int] | None, now: tuple[int, int] | None) -> bool:
    """Return whether the step advanced within the same generation."""
    return before is not None and now is not None and now[0] == before[0] and now[1] > before[1]


def _place(view: Json) -> tuple[int, int] | None:
    """Return the job's generation and step, or None until all of its ranks have started."""
    ranks = view["workers"]
    all_started = bool(ranks) and all(rank["pid"] is not None for rank in ranks)
    return (view["generation"], view["step"]) if all_started else None


async def _under_way(target: Target, api: Api) -> list[Json]:
    """Return the active training jobs that are not queued."""
    response = await somewhere(
        target, api, "/api/jobs", consistency="linearizable", status=ACTIVE_STATUSES, limit=MAX_JOBS
    )
    jobs: list[Json] = response.body["jobs"] if response.ok else []
    return [
        view for view in jobs if view["status"] != "QUEUED" and view["name"] not in (VICTIM, RESULT)
    ]


async def _end_victims(client: Recorder, listed: Mapping[str, Json]) -> None:
    """Cancel the remaining victim jobs: those whose id no client learned, or that were not cancelled in time."""
    for job_id, view in listed.items():
        if view["name"] == VICTIM and view["state"] not in TERMINAL:
            await client.cancel(job_id)


async def _listed(client: Recorder) -> dict[str, Json] | None:
    """List all jobs except the pool's with a linearizable read. Return None after ``LEADER_LIMIT_S`` of failures."""
    with suppress(TimeoutError):
        async with asyncio.timeout(LEADER_LIMIT_S):
            while True:
                response = await client.read_jobs(linearizable=True, limit=MAX_JOBS)
                if response.ok:
                    return {
                        view["job_id"]: {"name": view["name"], "state": view["status"]}
                        for view in response.body["jobs"]
                        if view["name"] != RESULT
                    }
                await asyncio.sleep(POLL_S)
    return None


async def _reference_streams(target: Target, job_id: str) -> None:
    """Record the job's metric and log streams for reference, reading each from one node without interruption."""
    node = sorted(target.nodes)[0]
    async with asyncio.TaskGroup() as group:
        for stream in ("metrics", "logs"):
            rng = random.Random(job_id)
            follower = Follower(target, job_id, stream, rng, client="aftermath", restless=False)
            group.create_task(_to_the_end(follower, node))


async def _to_the_end(follower: Follower, node: str) -> None:
    with suppress(TimeoutError):  # then it is recorded as not ended
        async with asyncio.timeout(REFERENCE_STREAM_S):
            await follower.run(reference_node=node)


async def _digests(target: Target, api: Api) -> None:
    """Record each node's state digest, waiting up to ``DIGEST_LIMIT_S`` for all to reach the same log index."""
    deadline = target.clock() + DIGEST_LIMIT_S
    while True:
        digests: dict[str, StateDigest] = {}
        for node in target.nodes.values():
            response = await api.get(
                node.url, "/api/cluster/digest", timeout_s=5.0, consistency="linearizable"
            )
            if response.ok:
                digests[node.name] = StateDigest(
                    at_s=target.clock(),
                    node=node.name,
                    log_index=response.body["index"],
                    sha256=response.body["sha256"],
                )
        converged = (
            len(digests) == len(target.nodes) and len({d.log_index for d in digests.values()}) == 1
        )
        if converged or target.clock() >= deadline:
            break
        await asyncio.sleep(POLL_S)
    for digest in digests.values():
        target.history.write(digest)
