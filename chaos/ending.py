"""Reads the outcome of a finished job through the API: its result, losses, checkpoints and incidents."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime
from typing import Any

from chaos.api import Answer, Api
from chaos.records import Incident, JobEnded
from chaos.scripts.saves import RESULT
from chaos.specs import SCRIPTS
from chaos.target import Target
from distroml.model import TERMINAL
from distroml.model.jobs.incidents import ANOMALIES, FailureKind, Remedy

END_TIMEOUT_S = 120.0
READ_TIMEOUT_S = 30.0
"""The time in which a recovered cluster must serve a read, including retries."""
VERIFY_TIMEOUT_S = 20.0
POLL_S = 0.25
MAX_POINTS = 10_000


async def until_ended(
    target: Target, api: Api, job_ids: Iterable[str], timeout_s: float
) -> dict[str, str]:
    """Wait up to ``timeout_s`` for the jobs to finish, and return the state of each."""
    deadline = target.clock() + timeout_s
    states = dict.fromkeys(job_ids, "")
    while waiting := [job_id for job_id, state in states.items() if state not in TERMINAL]:
        for job_id in waiting:
            response = await somewhere(target, api, f"/api/jobs/{job_id}")
            if response.ok:
                states[job_id] = str(response.body["status"])
        if target.clock() >= deadline:
            break
        await asyncio.sleep(POLL_S)
    return states


async def read_ended(
    target: Target, api: Api, job_id: str, *, undisturbed: bool = False
) -> JobEnded:
    """Read the outcome of a job. A failed read is reported in the record's ``error``."""
    read = _Patient(target, api)
    job = await read(f"/api/jobs/{job_id}", consistency="linearizable")
    if job is None:
        return JobEnded(
            at_s=target.clock(),
            job_id=job_id,
            spec_name="",
            undisturbed=undisturbed,
            state="",
            losses={},
            samples={},
            model_sha256=None,
            error=read.error,
        )
    view, index = job
    result = view["result"] or {}
    completed = view["status"] == "COMPLETED"
    page = await read(f"/api/jobs/{job_id}/checkpoints", consistency="linearizable")
    rows = page[0]["checkpoints"] if page else []
    verified, samples = await _examined(read, job_id, rows)
    digest = None
    if completed and view["name"] in SCRIPTS:
        written = await read(f"/api/jobs/{job_id}/files/{RESULT}", consistency="linearizable")
        digest = str(written[0]) if written else None
    elif completed:
        digest = str(result["state_digest"])
        samples[int(result["step"])] = str(result["sample_digest"])
    return JobEnded(
        at_s=target.clock(),
        job_id=job_id,
        spec_name=view["name"],
        undisturbed=undisturbed,
        state=view["status"],
        losses=await _losses(read, job_id),
        samples=samples,
        model_sha256=digest,
        checkpoints=verified,
        error=read.error,
        total_steps=view["total_steps"],
        checkpoint_generations={row["step"]: row["generation"] for row in rows},
        corrupt={row["step"]: row["reason"] for row in rows if row["status"] != "COMMITTED"},
        save_request=page[0]["save_request"] if page else 0,
        reason=view["reason"],
        log_index=index,
    )


async def read_incidents(target: Target, api: Api, job_id: str) -> list[Incident]:
    """Read a job's incidents, with their times converted to the run's clock."""
    read = _Patient(target, api)
    page = await read(f"/api/jobs/{job_id}/incidents")
    now_s = target.clock()
    return [
        incident_of(job_id, view, now_s, now_s - time.time())
        for view in (page[0]["incidents"] if page else [])
    ]


def incident_of(job_id: str, view: dict[str, Any], now_s: float, offset_s: float) -> Incident:
    """Convert an incident from the API into a history record.

    The timestamps come from the nodes' clocks. Durations are omitted if a clock jump has made them implausible.

    Args:
        now_s: the current time on the run's clock.
        offset_s: the run's clock minus Unix time.
    """
    at_s = _unix(view["observed_at"]) + offset_s
    total_ms = view["phases_ms"].get("total")
    plausible = 0.0 <= at_s <= now_s and (total_ms or 0.0) <= 1000 * now_s
    phases_ms = {name: took for name, took in view["phases_ms"].items() if name != "total"}
    return Incident(
        at_s=round(at_s, 3) if 0.0 <= at_s <= now_s else now_s,
        job_id=job_id,
        generation=view["generation"],
        reason=view["reason"],
        phases_ms=phases_ms if plausible else {},
        total_ms=total_ms if plausible else None,
        steps_lost=view["steps_lost"],
        next_generation=view["next_generation"],
        resume_step=view["resume_step"],
        highest_step=view["highest_step"],
        culprit=_culprit(view["cause"]),
        recovered=total_ms is not None,
        kind=view["cause"]["kind"],
        blamed=(view["cause"]["node"] or "") if view["cause"]["kind"] in ANOMALIES else "",
        ends_generation=view["ends_generation"],
        rolls_back=view["remedy"] == Remedy.ROLL_BACK,
        step=view["cause"].get("step"),
    )


def _culprit(cause: dict[str, Any]) -> str:
    node, pid = cause["node"], cause["pid"]
    if node is None or pid is None:
        return ""
    # A process that reports lost state keeps running, and may fail a later generation in another way.
    report = f" ({cause['error']})" if cause["kind"] == FailureKind.STATE_GONE else ""
    return f"process {pid} of node {node}{report}"


async def _examined(
    read: _Patient, job_id: str, rows: list[dict[str, Any]]
) -> tuple[dict[int, str], dict[int, str]]:
    """Verify the checkpoints. Return their errors ("" if valid) and their sample digests, both by step."""
    verified: dict[int, str] = {}
    samples: dict[int, str] = {}
    for row in rows:
        step, path = int(row["step"]), f"/api/jobs/{job_id}/checkpoints/{row['step']}"
        verified[step] = await read.verdict(f"{path}/verify")
        if not verified[step] and (detail := await read(path)) is not None:
            samples[step] = str(detail[0]["sample_digest"])
    return verified, samples


async def _losses(read: _Patient, job_id: str) -> dict[int, str]:
    page = await read(f"/api/jobs/{job_id}/metrics", name="loss", max_points=MAX_POINTS)
    series = page[0]["series"] if page else []
    return {
        int(step): "nan" if value is None else float(value).hex()
        for curve in series
        for step, value in zip(curve["steps"], curve["values"], strict=True)
    }


class _Patient:
    """A reader that retries across nodes until one responds, and stores the last failure in ``error``."""

    def __init__(self, target: Target, api: Api) -> None:
        self._target = target
        self._api = api
        self.error = ""

    async def __call__(self, path: str, **params: Any) -> tuple[Any, int | None] | None:
        """GET a path and return the body and log index, or None on failure."""
        response = await self._until(lambda url: self._api.get(url, path, **params))
        if not response.ok:
            self.error = f"{path}: {response.error}"
            return None
        return response.body, response.index

    async def verdict(self, path: str) -> str:
        """Verify a checkpoint and describe its problems. Return an empty string if it is intact."""
        response = await self._until(
            lambda url: self._api.ask("POST", url, path, timeout_s=VERIFY_TIMEOUT_S)
        )
        if not response.ok:
            return response.error or "it could not be verified"
        problems = [
            f"{file['path']}: {file['problem']}"
            for file in response.body["files"]
            if file["problem"]
        ]
        return "" if response.body["ok"] else "; ".join(problems) or "it does not verify"

    async def _until(self, once: Callable[[str], Awaitable[Answer]]) -> Answer:
        deadline = self._target.clock() + READ_TIMEOUT_S
        while True:
            for name in sorted(self._target.nodes):
                response = await once(self._target.nodes[name].url)
                settled = response.status is not None and response.status < 500
                if settled and response.status not in (404, 429):
                    return response
            if self._target.clock() >= deadline:
                return response
            await asyncio.sleep(POLL_S)


async def somewhere(target: Target, api: Api, path: str, **params: Any) -> Answer:
    """GET a path from each node in turn. Return the first successful response, or else the last failure."""
    for name in sorted(target.nodes):
        response = await api.get(target.nodes[name].url, path, timeout_s=2.0, **params)
        if response.ok:
            break
    return response


def _unix(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp).timestamp()
