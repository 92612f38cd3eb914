"""A node's background work for accounts.

The node enables accounts, records that on disk, replicates the tokens' last-use times, and copies the audit trail to
its log output.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from distroml.consensus.raft.storage.disk import RealDisk, write_atomically
from distroml.errors import TooManyRequests, Unavailable
from distroml.http.auth.authenticator import BELOW_LEVEL
from distroml.http.services import Services
from distroml.model import Event, levels
from distroml.model.commands import Entry, Outcome, SubmitJob
from distroml.model.commands.accounts import InstallAdminToken, RecordTokenUse
from distroml.node.features import admin_token

MARKER_NAME: Final = "accounts-required"
"""The file that makes a restarted node require tokens until it has replayed its Raft log."""
USE_FLUSH_S: Final = 5.0
MAX_USES_PER_ENTRY: Final = 500
RETRY_PAUSE_S: Final = 0.5
VOTERS_FIRST_S: Final = 10.0
"""How long a learner waits for a voter to create the first admin token.

Voters are preferred because jobs on a learner might read the token's file.
"""

_log = logging.getLogger("distroml.node")
_audit_log = logging.getLogger("distroml.audit")


class NodeAccounts:
    """The node component that enables accounts and replicates token usage.

    Create it before the API listens, because the constructor decides whether tokens are required.

    Raises:
        ConfigError: ``token_file`` cannot be used.
    """

    def __init__(
        self, node: Services, data_dir: Path, *, auth: bool, token_file: Path | None
    ) -> None:
        self._node = node
        self._data_dir = data_dir
        self._marker = data_dir / MARKER_NAME
        self._auth = auth
        self._given = admin_token.read_hash(token_file) if token_file else None
        self._wake = asyncio.Event()
        node.authenticator.closed = auth or self._marker.exists()

    def kick(self) -> None:
        """Wake the ``run`` loop after the node has caught up with the Raft log."""
        self._wake.set()

    def applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Handle an applied entry: wake ``run``, and log the entry's audit trail records.

        Entries that are replayed at startup are not logged again.
        """
        if entry is None or type(entry.command) is not SubmitJob:
            self._wake.set()
        state = self._node.state()
        for record in state.audit.latest:
            if record.index == state.index and self._node.caught_up():
                _audit_log.info("%s", msgspec.json.encode(record).decode())

    async def run(self) -> None:
        """Enable accounts if configured. Once they are on, replicate token uses until cancelled."""
        node = self._node
        await self._until(lambda: node.caught_up() or self._required())
        if self._required():
            await self._mark()
        await self._until(node.caught_up)
        node.authenticator.closed = self._auth  # the marker may predate a new log without accounts
        if self._auth:
            await self._turn_on()
        await self._until(self._required)
        await self._mark()
        await admin_token.settle_first(node, self._data_dir)
        first = next(iter(node.state().accounts.tokens.values()))
        _log.info("accounts are on; the first admin token came from %s", first.created_by)
        while True:
            await node.authenticator.keep_lease()
            await asyncio.sleep(USE_FLUSH_S)
            await self.flush_uses()

    async def flush_uses(self) -> None:
        """Replicate the tokens' recent last-use times in one log entry.

        If that fails, the times are dropped, and each token's next use is recorded instead.
        """
        if used_at := self._node.authenticator.take_uses(MAX_USES_PER_ENTRY):
            with contextlib.suppress(Unavailable, TooManyRequests):
                await self._node.propose(RecordTokenUse(used_at=used_at), USE_FLUSH_S)

    async def _turn_on(self) -> None:
        if not self._possible():
            _log.error(BELOW_LEVEL)
            await self._until(self._possible)
        if self._given is None and self._node.name not in self._node.raft().voters:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(VOTERS_FIRST_S):
                    await self._until(self._required)
        while True:
            with contextlib.suppress(Unavailable, TooManyRequests):
                if self._given is not None:
                    await admin_token.install_given(self._node, self._given)
                elif not self._required():
                    await admin_token.propose_first(self._node, self._data_dir)
                return
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _mark(self) -> None:
        if not await asyncio.to_thread(self._marker.exists):
            await asyncio.to_thread(write_atomically, RealDisk(), self._marker, b"")

    def _required(self) -> bool:
        return self._node.state().accounts.required

    def _possible(self) -> bool:
        return levels.knows(self._node.state().level, InstallAdminToken)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._wake.clear()
            await self._wake.wait()
