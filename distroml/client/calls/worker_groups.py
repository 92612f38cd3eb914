"""Client methods for groups of externally started workers.

``distroml.TrainingOrchestrator`` is the higher-level interface. A ``worker`` argument is the result of
``register_worker``. A call that waits for other ranks retries through outages. After ``timeout_s`` it returns
``{"done": false, "missing": [ranks]}``, and may be repeated.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

from distroml.client.calls.base import Calls, NoContent, blocking, new_key
from distroml.client.transport.session import Json
from distroml.errors import InvalidRequest, TooManyRequests, Unavailable
from distroml.model.worker_groups import HEARTBEAT_TIMEOUT_S, Rule

if TYPE_CHECKING:
    from distroml.client import types

_Response = TypeVar("_Response", bound=Mapping[str, object])

WAIT_TIMEOUT_S = 600.0
POLL_S = 3.0
"""Duration of one long poll. It must stay well below the transport's ``IDLE_TIMEOUT_S``."""
RETRY_PAUSE_S = 0.5


class WorkerGroupCalls(Calls):
    """The ``AsyncClient`` methods for groups of externally started workers."""

    async def worker_groups(self, *, project: str | None = None) -> types.WorkerGroupList:
        """List a project's groups of externally started workers."""
        return await self._call("GET", "/api/worker-groups", params={"project": project})

    async def worker_group(
        self, group: str, *, project: str | None = None, rank: int | None = None
    ) -> types.WorkerGroupView:
        """Return a worker group with its workers and newest checkpoint, using a linearizable read.

        With ``rank``, the other ranks are omitted.
        """
        params = {"project": project, "rank": rank, "consistency": "linearizable"}
        return await self._call("GET", _path(group), params=params)

    async def remove_worker_group(
        self, group: str, *, project: str | None = None, key: str | None = None
    ) -> None:
        """Delete a group that has no live worker."""
        params = {"project": project}
        await self._transport.call("DELETE", _path(group), params=params, key=key or new_key())

    async def register_worker(
        self,
        group: str,
        worker_id: str,
        *,
        rank: int,
        world_size: int,
        project: str | None = None,
        ip: str = "",
        port: int = 0,
        heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S,
        session: str | None = None,
        previous_session: str | None = None,
        damaged_step: int | None = None,
    ) -> types.RegistrationView:
        """Register as a rank of a worker group, fencing the process that held the rank before.

        Pass the result as ``worker`` to ``heartbeat``, ``barrier`` and the other worker methods.

        Args:
            previous_session: the worker's earlier session, if it is registering again.
            damaged_step: the step of the newest checkpoint, if this rank cannot read it. All ranks then roll back to
                the previous one.
        """
        return await self._as_worker(
            {"project": project, "group": group, "rank": rank, "session": session or new_key()},
            "register",
            worker_id=worker_id,
            world_size=world_size,
            ip=ip,
            port=port,
            heartbeat_timeout_s=heartbeat_timeout_s,
            previous_session=previous_session,
            damaged_step=damaged_step,
        )

    async def heartbeat(self, worker: Json | types.RegistrationView) -> types.HeartbeatView:
        """Send one heartbeat for a worker."""
        return await self._as_worker(worker, "heartbeat")

    async def leave_worker_group(self, worker: Json | types.RegistrationView) -> NoContent:
        """Report that a worker is leaving."""
        return await self._as_worker(worker, "leave")

    async def barrier(
        self,
        worker: Json | types.RegistrationView,
        name: str,
        *,
        round: int,
        timeout_s: float = WAIT_TIMEOUT_S,
    ) -> types.WaitView:
        """Wait until all ranks of the group reach the barrier ``name``.

        ``round`` counts the worker's barriers and agreements since it registered, from 0. After ``timeout_s`` the
        result's ``done`` is false, and the call may be repeated.
        """
        return await self._until_done(worker, "barrier", timeout_s, name=name, round=round)

    async def agree(
        self,
        worker: Json | types.RegistrationView,
        name: str,
        value: Any,
        *,
        round: int,
        rule: Rule = "first",
        timeout_s: float = WAIT_TIMEOUT_S,
    ) -> types.WaitView:
        """Propose a value and wait for all ranks, which all receive the same result, chosen by ``rule``.

        ``round`` and ``timeout_s`` work as in ``barrier``.
        """
        return await self._until_done(
            worker, "agree", timeout_s, name=name, round=round, value=value, rule=rule
        )

    async def report_checkpoint(
        self,
        worker: Json | types.RegistrationView,
        step: int,
        *,
        path: str,
        sha256: str,
        size_bytes: int,
        timeout_s: float = WAIT_TIMEOUT_S,
    ) -> types.WaitView:
        """Report this rank's durable checkpoint file, and wait until the step is committed.

        The step is committed once all ranks have reported a file. ``timeout_s`` works as in ``barrier``.
        """
        file = {"path": path, "sha256": sha256, "size_bytes": size_bytes}
        return await self._until_done(worker, "checkpoint", timeout_s, step=step, **file)

    async def shards(
        self,
        samples: int,
        shard_size: int,
        *,
        rank: int = 0,
        world_size: int = 1,
        epoch: int = 0,
        seed: int = 0,
        shuffle: bool = True,
        dataset: str = "",
    ) -> types.DataShardPage:
        """List all shards of a dataset that a rank reads in an epoch."""
        params: dict[str, str | int | None] = {
            "samples": samples, "shard_size": shard_size, "rank": rank, "world_size": world_size,
            "epoch": epoch, "seed": seed, "shuffle": str(shuffle).lower(), "dataset": dataset,
        }  # fmt: skip
        shards: list[types.DataShard] = []
        while True:
            page: types.DataShardPage = await self._call("GET", "/api/shards", params=params)
            shards += page["shards"]
            if page["next_offset"] is None:
                return {**page, "shards": shards}
            params["offset"] = page["next_offset"]

    async def _until_done(
        self, worker: Json | types.RegistrationView, verb: str, timeout_s: float, **fields: Any
    ) -> types.WaitView:
        """Long-poll a group operation until it completes or times out, retrying through outages."""
        if not timeout_s >= 0:
            raise InvalidRequest(
                f"timeout_s must be 0 or more, not {timeout_s}.", field="timeout_s"
            )
        deadline = time.monotonic() + timeout_s
        while True:
            wait_s = min(POLL_S, max(0.0, deadline - time.monotonic()))
            try:
                response: types.WaitView = await self._as_worker(
                    worker, verb, wait_s=wait_s, **fields
                )
            except (Unavailable, TooManyRequests):
                if time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(RETRY_PAUSE_S)
                continue
            if response["done"] or (response["missing"] and time.monotonic() >= deadline):
                return response

    async def _as_worker(
        self, worker: Json | types.RegistrationView, verb: str, **fields: Any
    ) -> _Response:
        request = {"rank": worker["rank"], "session": worker["session"], **fields}
        try:
            body = json.dumps(request, allow_nan=False).encode()  # msgspec would encode NaN as null
        except (TypeError, ValueError) as error:
            raise InvalidRequest(
                f"'{verb}' takes only what JSON can hold: {error}. Of a tensor, pass .tolist()."
            ) from None
        path, params = f"{_path(worker['group'])}/{verb}", {"project": worker["project"]}
        return await self._call("POST", path, params=params, body=body)


class BlockingWorkerGroupCalls:
    """Synchronous versions of the ``WorkerGroupCalls`` methods, for ``Client``."""

    worker_groups = blocking(WorkerGroupCalls.worker_groups)
    worker_group = blocking(WorkerGroupCalls.worker_group)
    remove_worker_group = blocking(WorkerGroupCalls.remove_worker_group)
    register_worker = blocking(WorkerGroupCalls.register_worker)
    heartbeat = blocking(WorkerGroupCalls.heartbeat)
    leave_worker_group = blocking(WorkerGroupCalls.leave_worker_group)
    barrier = blocking(WorkerGroupCalls.barrier)
    agree = blocking(WorkerGroupCalls.agree)
    report_checkpoint = blocking(WorkerGroupCalls.report_checkpoint)
    shards = blocking(WorkerGroupCalls.shards)


def _path(group: str) -> str:
    return f"/api/worker-groups/{quote(group, safe='')}"
