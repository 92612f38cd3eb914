"""Connects a node to the PostgreSQL archive. Imported only if a database is configured."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any, Final

from distroml.consensus.proposer import Proposer
from distroml.consensus.replica import Replica
from distroml.errors import DistroMLError
from distroml.model import levels
from distroml.model.commands.cluster import IdentifyCluster
from distroml.node.config.checked import NodeConfig
from distroml.node.config.database import dsn_of, password_of
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.integrations.postgres.archiver import Archiver
from distroml.runtime.integrations.postgres.database import Database
from distroml.runtime.integrations.postgres.reading import CONNECTIONS, Reader

POLL_S: Final = 0.25
PROPOSE_TIMEOUT_S: Final = 5.0
DRAIN_TIMEOUT_S: Final = 2.0
"""How long a stopping node keeps writing, since the whole cluster may be stopping, as on Slurm."""

_log = logging.getLogger(__name__)


class NodeArchive:
    """A node's access to the PostgreSQL archive. All nodes read it, and voters also write it.

    See ``Archiver`` for the arguments.
    """

    def __init__(
        self,
        config: NodeConfig,
        replica: Replica,
        proposer: Proposer,
        history: HistoryStore,
        release: Callable[[str], None],
    ) -> None:
        settings = config.settings
        database = partial(
            Database, dsn_of(settings.database_url), partial(password_of, settings), config.name
        )
        self._replica, self._proposer = replica, proposer
        self.writes = config.name in config.voters
        self._promoted = asyncio.Event()
        self.archiver = Archiver(
            database(),
            config.data_dir / "archive",
            cluster_id=settings.cluster_id,
            replica=replica,
            history=history,
            release=release,
        )
        self.reader = Reader(database(CONNECTIONS), lambda: replica.state.uid)
        self.pending: dict[str, Any] = self.archiver.pending
        """The jobs not yet fully archived, whose history must be retained even after their removal."""

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the archive writer for the duration of the context. Enter it before the log is applied."""
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self.reader.close)
            if self.writes:
                await self._open(stack)
            task = asyncio.create_task(self._write(stack), name="archive")
            try:
                yield
            finally:
                task.cancel()
                await asyncio.wait([task])

    def begin_to_write(self) -> None:
        """Enable writing to the archive, because this node is a voter.

        A promoted learner first compares the database with its state.
        """
        self._promoted.set()

    async def _open(self, stack: contextlib.AsyncExitStack) -> None:
        await self.archiver.open()
        stack.push_async_callback(self.archiver.close)
        self.writes = True

    async def _write(self, stack: contextlib.AsyncExitStack) -> None:
        if not self.writes:
            await self._promoted.wait()
            await self._open(stack)
        while not self._proposer.registered:  # noqa: ASYNC110 (once, and nothing waits for it)
            await asyncio.sleep(POLL_S)
        if not levels.knows(self._replica.state.level, IdentifyCluster):
            _log.warning("archive: changes wait on this node until 'distroml upgrade finish'")
        while not self._replica.state.uid:
            with contextlib.suppress(DistroMLError):
                command = IdentifyCluster(uid=secrets.token_hex(8))
                await self._proposer.propose(command, PROPOSE_TIMEOUT_S)
            await asyncio.sleep(POLL_S)
        await self.archiver.run()

    async def drain(self) -> None:
        """Wait up to ``DRAIN_TIMEOUT_S`` for pending writes, if the database is reachable."""
        for _ in range(round(DRAIN_TIMEOUT_S / POLL_S)):
            if self.archiver.up and self.pending:
                await asyncio.sleep(POLL_S)
