"""``TrainingOrchestrator``: coordination for worker processes that an external launcher starts.

All requests are made in the thread of a ``Client``. So heartbeats continue while training blocks the caller's event loop,
and one orchestrator may be used from several loops in turn, as with ``asyncio.run`` for each call.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import os
import socket
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from distroml.client import AsyncClient, Client
from distroml.client.blocking import run_on, start_on
from distroml.client.calls.base import new_key
from distroml.client.calls.worker_groups import WAIT_TIMEOUT_S
from distroml.client.transport.target import default_project
from distroml.common.decoders import convert
from distroml.errors import (
    Conflict,
    CorruptCheckpoint,
    DistroMLError,
    InvalidRequest,
    NotFound,
    StoreError,
    WorkerFenced,
    WorkerLost,
)
from distroml.model.worker_groups import HEARTBEAT_TIMEOUT_S, Rule, name_ranks
from distroml.runtime.checkpoint.byte_files import (
    KEEP_LAST,
    ByteFiles,
    LoadedBytes,
    frozen,
    read_verified,
)
from distroml.runtime.control.worker_side.barriers import BarrierTimeout
from distroml.runtime.datasets.order.shards import DataShard, Sharding
from distroml.runtime.storage.stores.interface import Buffer, MissingFile
from distroml.runtime.storage.stores.opening import open_place
from distroml.sdk.placement import placement

if TYPE_CHECKING:
    from distroml.client import types

HEARTBEATS_PER_TIMEOUT = 6
MAX_HEARTBEAT_INTERVAL_S = 10.0
"""The longest heartbeat interval. It keeps a connection open, because Python cannot resolve host names during exit."""
LEAVE_TIMEOUT_S = 5.0

_DAMAGE = (CorruptCheckpoint, MissingFile)
_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class TrainingOrchestrator:
    """Barriers, agreements, shards and checkpoints for processes that Slurm, Kubernetes or torchrun start.

    All ranks must make the same calls in the same order. Closing is optional: the process leaves its group at exit.
    The class does not need torch. In synchronous code, wrap each call, as in ``asyncio.run(orch.barrier())``.

    The workers of one training form a named group, which owns their checkpoints. By default, the name is
    ``DISTROML_GROUP``, or is derived from torchrun's ``--rdzv-id``, Slurm's job id or the name of the Kubernetes job.
    Concurrent trainings need different names. A group without live workers is deleted after 90 days if it has a
    checkpoint, and otherwise after one day. With accounts, the token needs the role ``submit``.

    A thread sends heartbeats, which show only that the process is alive. A stuck process is noticed when a barrier times
    out. After ``WorkerLost``, exit and let the launcher restart all workers. If it restarts only the lost one, the others
    must register again and load the checkpoint::

        while True:
            await orch.register_worker()
            try:
                await train_from(await orch.load_checkpoint(place))
                break
            except distroml.WorkerLost:
                continue

    A program in another language follows the same protocol over HTTP. It posts to
    ``/api/worker-groups/{group}/register``, sends the returned ``session`` and its ``rank`` with every request, and posts
    to ``heartbeat`` several times per timeout. It numbers barriers and agreements in one ``round`` sequence, from 0 after
    each registration, and repeats each waiting request until the response has ``"done": true``. If it cannot read the
    group's checkpoint, it registers with that step as ``damaged_step``.

    Args:
        worker_id: the name of this process in error messages. Defaults to the host name and rank.
        coordinator_url: the cluster's nodes, as a list or separated by commas. Defaults to ``DISTROML_URL``.
        world_size, rank, group: default to the values in the launcher's environment variables. Under Kubernetes, set
            ``WORLD_SIZE`` yourself.
        project, token: default to the command line's settings.
        heartbeat_timeout_s: the time without a heartbeat after which this process is considered dead. Use at least 15,
            because failing over from a node that hangs takes six seconds.

    Raises (all that wait for other ranks):
        WorkerLost: the named worker died, left or was restarted. Exit, or register again and resume.
        WorkerFenced: another process has taken this rank.
        BarrierTimeout: the named ranks did not arrive in time. Repeat the call to keep waiting.
    """

    def __init__(
        self,
        worker_id: str | None = None,
        coordinator_url: str | Sequence[str] | None = None,
        world_size: int | None = None,
        rank: int | None = None,
        *,
        group: str | None = None,
        project: str | None = None,
        token: str | None = None,
        heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S,
    ) -> None:
        place = placement(os.environ, group, rank, world_size)
        self.group, self.rank, self.world_size = place.group, place.rank, place.world_size
        self.worker_id = f"{socket.gethostname()}-{self.rank}" if worker_id is None else worker_id
        self._project = project or default_project()
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._client: Client | None = Client(coordinator_url, token=token)
        self._pid = os.getpid()
        self._registration: types.RegistrationView | None = None
        self._next_session = new_key()
        """The session id of the next registration. It is reused until a response arrives, since a failed request may
        have taken effect.
        """
        self._ip, self._port = "", 0
        self._round = 0
        self._committed_path = ""
        """The file last saved or loaded. Unless ``keep_last`` is 1, the next save retains it as a fallback."""
        self._in_round, self._saving = asyncio.Lock(), asyncio.Lock()
        self._beating: asyncio.Task[None] | None = None
        atexit.register(self._close)

    async def __aenter__(self) -> TrainingOrchestrator:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def register_worker(self, ip: str = "", port: int = 0) -> types.RegistrationView:
        """Register this process for its rank and start sending heartbeats, without waiting for the other ranks.

        The other ranks can look up ``ip`` and ``port`` with ``workers``.
        """
        self._ip, self._port = ip, port
        return await self._register()

    async def heartbeat(self) -> types.HeartbeatView:
        """Send an extra heartbeat, to check that this process is still a member and learn which ranks are ``lost``."""
        return await self._run(lambda client: client.heartbeat(self._worker))

    async def workers(self) -> list[types.ExternalWorkerView]:
        """Return the group's current workers with their addresses, in rank order.

        Only workers that have registered are listed, so call ``barrier`` first to get all of them.
        """
        return [worker for worker in (await self._describe())["workers"] if worker["member"]]

    async def barrier(self, name: str = "barrier", *, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Wait until all ranks have reached this barrier. A name may be used any number of times."""
        await self._next_round(
            f"barrier '{name}'",
            lambda client: client.barrier(
                self._worker, name, round=self._round, timeout_s=timeout_s
            ),
        )

    async def agree(
        self, name: str, value: Any, *, rule: Rule = "first", timeout_s: float = WAIT_TIMEOUT_S
    ) -> Any:
        """Propose a JSON value, wait for all ranks, and return the agreed result, which is the same on every rank.

        Args:
            rule: ``first`` picks the earliest proposal, ``gather`` lists all proposals by rank, and ``min`` and ``max``
                reduce numbers.
        """
        return await self._next_round(
            f"agreement '{name}'",
            lambda client: client.agree(
                self._worker, name, value, round=self._round, rule=rule, timeout_s=timeout_s
            ),
        )

    def shards(
        self,
        samples: int,
        shard_size: int,
        *,
        epoch: int = 0,
        seed: int = 0,
        shuffle: bool = True,
        dataset: str = "",
    ) -> list[DataShard]:
        """Return this rank's data shards for an epoch, in order, without contacting the cluster.

        The ``samples`` samples are split into shards of ``shard_size``, and each goes to exactly one rank. The name
        ``dataset`` only varies the shuffle. Nothing is padded, so a rank may get one shard more than another, and the
        last shard may be short.
        """
        arguments = {
            "samples": samples, "shard_size": shard_size, "epoch": epoch, "seed": seed,
            "shuffle": shuffle, "dataset": dataset,
        }  # fmt: skip
        try:
            sharding = convert(arguments, Sharding)
        except msgspec.ValidationError as error:
            text, _, where = str(error).rstrip("`").partition(" - at `$.")
            raise InvalidRequest(
                f"{where}: {text}; {arguments[where]!r} was given.", field=where
            ) from None
        return sharding.at(sharding.positions(self.rank, self.world_size))

    async def save_checkpoint(
        self,
        place: str | Path,
        data: Buffer,
        *,
        step: int,
        keep_last: int = KEEP_LAST,
        timeout_s: float = WAIT_TIMEOUT_S,
    ) -> None:
        """Write this rank's checkpoint data, and wait until all ranks have done so and the step is committed.

        Args:
            place: a directory, or the URL of a store. The nodes do not copy the files, so a worker that replaces this
                one must be able to reach it.
            step: a higher number than that of the committed checkpoint. To start over, use another group, or run
                ``distroml workers rm GROUP``.
            keep_last: the number of most recent steps whose files are retained. Older files are deleted only after the
                commit.
        """
        worker, content = self._worker, frozen(data, step)
        directory = f"{worker['project']}/{self.group}"
        files = ByteFiles(open_place(place), directory, self.rank, keep_last)

        async def save(client: AsyncClient) -> None:
            async with self._saving:
                saved = await asyncio.to_thread(files.write, content, step)
                response = await client.report_checkpoint(
                    worker,
                    step,
                    path=saved.path,
                    sha256=saved.sha256,
                    size_bytes=len(content),
                    timeout_s=timeout_s,
                )
                committed = self._value(f"checkpoint {step}", response)
                before, self._committed_path = self._committed_path, committed["path"]
                spare = {committed["path"], before} if keep_last > 1 else {committed["path"]}
                await asyncio.to_thread(files.prune, saved, spare)

        await self._run(save)

    async def load_checkpoint(
        self, place: str | Path, *, rank: int | None = None
    ) -> LoadedBytes | None:
        """Return the step and verified data of the group's newest committed checkpoint, or None if there is none.

        Args:
            rank: the rank whose file to read, by default this one. Required after the world size has changed.

        Raises:
            WorkerLost: the file is missing or damaged, so all ranks must resume from the previous checkpoint. In a
                group of one worker, that checkpoint is returned instead, with a warning.
            StoreError: the previous checkpoint cannot be read either, or the store has failed.
        """
        whose = self.rank if rank is None else rank
        group = await self._describe(whose)
        committed = group["checkpoint"]
        if committed is None:
            return None
        step, ranks = committed["step"], committed["world_size"]
        if whose >= ranks or (rank is None and ranks != self.world_size):
            raise Conflict(
                f"Step {step} of group '{self.group}' was saved with world size {ranks}; "
                f"specify whose file to load, with rank=0 to {ranks - 1}.",
                field="rank",
            )
        try:
            return await self._read(place, committed)
        except _DAMAGE as damage:
            return await self._roll_back(place, group, damage)

    async def close(self) -> None:
        """Leave the group. Ranks that wait for this one get ``WorkerLost``."""
        await asyncio.to_thread(self._close)

    @property
    def _worker(self) -> types.RegistrationView:
        if self._registration is None:
            raise Conflict(f"'{self.worker_id}' is not registered; await register_worker() first.")
        return self._registration

    async def _run(self, work: Callable[[AsyncClient], Coroutine[Any, Any, _T]]) -> _T:
        if self._client is None or self._pid != os.getpid():
            raise Conflict(
                "This orchestrator is closed, or was made before a fork; make a new one."
            )
        return await asyncio.wrap_future(start_on(self._client, work))

    async def _register(self, damaged_step: int | None = None) -> types.RegistrationView:
        async def register(client: AsyncClient) -> types.RegistrationView:
            async with self._in_round:
                worker = await client.register_worker(
                    self.group,
                    self.worker_id,
                    rank=self.rank,
                    world_size=self.world_size,
                    project=self._project,
                    ip=self._ip,
                    port=self._port,
                    heartbeat_timeout_s=self._heartbeat_timeout_s,
                    session=self._next_session,
                    previous_session=self._registration["session"] if self._registration else None,
                    damaged_step=damaged_step,
                )
                self._registration, self._next_session, self._round = worker, new_key(), 0
            if self._beating is not None:
                self._beating.cancel()
            self._beating = asyncio.create_task(self._beat(client, worker))
            return worker.copy()

        return await self._run(register)

    async def _read(self, place: str | Path, committed: types.GroupCheckpointView) -> LoadedBytes:
        step, (file,) = committed["step"], committed["files"]
        try:
            data = await asyncio.to_thread(
                read_verified, open_place(place), file["path"], file["sha256"]
            )
        except MissingFile:
            raise MissingFile(
                f"Group '{self.group}' has committed step {step}, but '{file['path']}' is not in this location. "
                f"Load it from where it was saved, or start afresh after 'distroml workers rm {self.group}'."
            ) from None
        self._committed_path = file["path"]
        return LoadedBytes(step, data)

    async def _roll_back(
        self, place: str | Path, group: types.WorkerGroupView, damage: StoreError
    ) -> LoadedBytes:
        """Roll the group back to its previous checkpoint, or raise ``damage`` if that is impossible.

        The previous checkpoint is read first, so that a wrong store location (``place``) discards nothing. A single
        worker gets its data. In a larger group, ``WorkerLost`` is raised so that all ranks resume together.
        """
        newest, previous = group["checkpoint"], group["previous_checkpoint"]
        if newest is None or previous is None or previous["world_size"] != newest["world_size"]:
            raise damage
        try:
            loaded = await self._read(place, previous)
        except _DAMAGE:
            raise damage from None
        await self._register(damaged_step=newest["step"])
        what = "missing" if isinstance(damage, MissingFile) else "damaged"
        news = f"'{newest['files'][0]['path']}' is {what}, so group '{self.group}' goes back to step {loaded.step}."
        if self.world_size > 1:
            raise WorkerLost(f"{news} Register again and resume from it.") from damage
        warnings.warn(news, RuntimeWarning, stacklevel=3)
        return loaded

    async def _describe(self, rank: int | None = None) -> types.WorkerGroupView:
        project = self._worker["project"]
        return await self._run(
            lambda client: client.worker_group(self.group, project=project, rank=rank)
        )

    async def _next_round(
        self, what: str, arrive: Callable[[AsyncClient], Awaitable[types.WaitView]]
    ) -> Any:
        async def in_turn(client: AsyncClient) -> Any:
            async with self._in_round:
                value = self._value(what, await arrive(client))
                self._round += 1
                return value

        return await self._run(in_turn)

    def _value(self, what: str, response: types.WaitView) -> Any:
        if not response["done"]:
            raise BarrierTimeout(
                f"Group '{self.group}': {name_ranks(response['missing'])} did not reach {what} in time."
            )
        return response["value"]

    async def _beat(self, client: AsyncClient, worker: types.RegistrationView) -> None:
        interval_s = min(
            self._heartbeat_timeout_s / HEARTBEATS_PER_TIMEOUT, MAX_HEARTBEAT_INTERVAL_S
        )
        failing = False
        while True:
            await asyncio.sleep(interval_s)
            try:
                with contextlib.suppress(WorkerLost):  # the caller's next call raises it
                    await client.heartbeat(worker)
                failing = False
            except (WorkerFenced, NotFound):
                return
            except DistroMLError as error:
                if not failing:
                    _log.warning("heartbeats of '%s' do not arrive: %s", self.worker_id, error)
                failing = True

    def _close(self) -> None:
        client, self._client = self._client, None
        atexit.unregister(self._close)
        if client is not None and self._pid == os.getpid():
            with client:
                run_on(client, self._leave)

    async def _leave(self, client: AsyncClient) -> None:
        # If this fails, the heartbeat timeout has the same effect a little later.
        with contextlib.suppress(DistroMLError, TimeoutError, RuntimeError):
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await client.leave_worker_group(self._worker)
