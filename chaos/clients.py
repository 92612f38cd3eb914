"""A cluster client that records the node, timing and outcome of every operation in the history.

Writes are retried with the same idempotency key until their outcome is known. Each attempt gets its own record, since
any of them may have taken effect.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

from chaos.api import Answer, Api
from chaos.records import Operation
from chaos.scripts.saves import step_of
from chaos.target import Target

READ_TIMEOUT_S = 4.0
WRITE_TIMEOUT_S = 6.0
WRITE_TRIES = 12
"""The number of attempts after which the outcome of a write is left unknown."""
RETRY_S = (0.1, 0.6)
REPEATED_EVERY = 2
"""Every n-th submission is repeated with the same idempotency key."""
LIST_LIMIT = 15

Result = dict[str, Any]


class Recorder:
    """A named client that sends requests to random nodes and records them.

    Args:
        rng: a private generator, so that this client's choices depend on the seed and not on other clients.
    """

    def __init__(self, target: Target, api: Api, name: str, rng: random.Random) -> None:
        self.name = name
        self.rng = rng
        self._target = target
        self._api = api
        self._keys = self._submitted = 0

    def node(self) -> str:
        """Return the name of a random node."""
        return self.rng.choice(sorted(self._target.nodes))

    def new_key(self) -> str:
        """Return an idempotency key that is unique within the run."""
        self._keys += 1
        return f"{self.name}-{self._keys}-{self.rng.getrandbits(32):08x}"

    # --- writes --------------------------------------------------------------------------------------------------

    async def submit(self, name: str, spec: dict[str, Any]) -> str | None:
        """Submit a job and return its id, or None if the submission was never acknowledged.

        Some acknowledged requests are repeated, as if the response had been lost. That must not create a second job.
        """

        async def once(key: str) -> Answer:
            return await self._do(
                "submit", "POST", "/api/jobs", key=key, body=spec, shown=_shown_job, name=name
            )

        key = self.new_key()
        response = await self._insist(once, key)
        self._submitted += 1
        if response is not None and response.ok and self._submitted % REPEATED_EVERY == 0:
            await once(key)
        return str(response.body["job_id"]) if response is not None and response.ok else None

    async def cancel(self, job_id: str) -> Answer | None:
        """Cancel a job that does not end by itself."""
        return await self._insist(
            lambda key: self._on_job("cancel", "DELETE", "?only=cancel", job_id, key)
        )

    async def stop(self, job_id: str) -> Answer | None:
        """Stop a job after a final checkpoint."""
        return await self._insist(lambda key: self._on_job("stop", "POST", "/stop", job_id, key))

    async def checkpoint_now(self, job_id: str) -> Answer | None:
        """Request a checkpoint. The response contains the request's number."""
        return await self._insist(
            lambda key: self._on_job("checkpoint_now", "POST", "/checkpoint", job_id, key)
        )

    async def _on_job(self, kind: str, method: str, tail: str, job_id: str, key: str) -> Answer:
        return await self._do(
            kind,
            method,
            f"/api/jobs/{job_id}{tail}",
            key=key,
            shown=_shown_request if kind == "checkpoint_now" else _shown_job,
            job_id=job_id,
        )

    async def _insist(
        self, once: Callable[[str], Awaitable[Answer]], key: str = ""
    ) -> Answer | None:
        """Retry a write with one idempotency key. Return the first definitive response, or None if none arrives."""
        key = key or self.new_key()
        for _ in range(WRITE_TRIES):
            response = await once(key)
            refused = response.status is not None and 400 <= response.status < 500
            if response.ok or (refused and response.status not in (408, 429)):
                return response
            await asyncio.sleep(self.rng.uniform(*RETRY_S))
        return None

    # --- reads ---------------------------------------------------------------------------------------------------

    async def read_job(self, job_id: str, *, linearizable: bool, node: str | None = None) -> Answer:
        return await self._do(
            "read_job",
            "GET",
            f"/api/jobs/{job_id}",
            linearizable=linearizable,
            shown=_shown_job,
            job_id=job_id,
            node=node,
        )

    async def read_jobs(
        self, *, linearizable: bool, node: str | None = None, limit: int = LIST_LIMIT
    ) -> Answer:
        """List the newest jobs."""
        return await self._do(
            "read_jobs",
            "GET",
            "/api/jobs",
            linearizable=linearizable,
            shown=_shown_jobs,
            node=node,
            limit=limit,
        )

    async def read_checkpoints(
        self, job_id: str, *, linearizable: bool, node: str | None = None
    ) -> Answer:
        """List the committed checkpoints of a job."""
        return await self._do(
            "read_checkpoints",
            "GET",
            f"/api/jobs/{job_id}/checkpoints",
            linearizable=linearizable,
            shown=_shown_checkpoints,
            job_id=job_id,
            node=node,
        )

    async def read_files(self, job_id: str) -> Answer:
        """List the files that the cluster has stored from a script's working directory."""
        path = f"/api/jobs/{job_id}/files"
        return await self._do("read_files", "GET", path, shown=_shown_files, job_id=job_id)

    async def _do(
        self,
        kind: str,
        method: str,
        path: str,
        *,
        shown: Callable[[Any], Result],
        key: str | None = None,
        body: Any = None,
        job_id: str | None = None,
        name: str | None = None,
        linearizable: bool = False,
        node: str | None = None,
        limit: int | None = None,
    ) -> Answer:
        """Send one request and record it. ``shown`` extracts the part of the response body to record."""
        node = self.node() if node is None else node
        invoked_s = self._target.clock()
        response = await self._api.ask(
            method,
            self._target.nodes[node].url,
            path,
            key=key,
            body=body,
            params={"consistency": "linearizable" if linearizable else None, "limit": limit},
            timeout_s=READ_TIMEOUT_S if method == "GET" else WRITE_TIMEOUT_S,
        )
        result = shown(response.body) if response.ok and response.body is not None else {}
        if name is not None:
            result["name"] = name
        if job_id is None and kind == "submit" and response.ok:
            job_id = response.body["job_id"]
        self._target.history.write(
            Operation(
                invoked_s=invoked_s,
                at_s=self._target.clock(),
                client=self.name,
                node=node,
                kind=kind,
                linearizable=linearizable,
                outcome=response.outcome,
                job_id=job_id,
                key=key,
                log_index=response.index,
                status=response.status,
                result=result,
                error=response.error,
            )
        )
        return response


def _shown_job(view: Any) -> Result:
    """Extract the fields to record from a job view. The log determines all of them except ``step``."""
    return {
        "name": view["name"],
        "state": view["status"],
        "generation": view["generation"],
        "restarts": view["restarts"],
        "incidents": view["incidents"],
        "checkpoint": view["checkpoints"]["newest_step"],
        "step": view["step"],
    }


def _shown_jobs(page: Any) -> Result:
    return {
        "jobs": {view["job_id"]: _shown_job(view) for view in page["jobs"]},
        "whole": page["next_cursor"] is None,
    }


def _shown_checkpoints(page: Any) -> Result:
    return {
        "checkpoints": {
            str(row["step"]): [row["generation"], row["status"]] for row in page["checkpoints"]
        },
        "save_request": page["save_request"],
        "saved_request": page["saved_request"],
    }


def _shown_files(page: Any) -> Result:
    steps = [step_of(entry["path"]) for entry in page["files"] if entry["type"] == "file"]
    return {"save_step": max(steps, default=0)}


def _shown_request(view: Any) -> Result:
    return {"save_request": view["save_request"], "saved_request": view["saved_request"]}
