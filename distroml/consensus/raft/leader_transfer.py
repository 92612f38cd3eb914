"""Leadership transfer (Raft dissertation, 3.10), which any node can request.

The requesting node retries until it sees a new leader or times out. The leader abandons a transfer on its own after
`core.TRANSFER_LIMIT_S`, so requests never need to be cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from distroml.consensus.raft.core import RaftCore
from distroml.consensus.raft.messages import TransferRequest, encode
from distroml.consensus.raft.types import NotLeader
from distroml.consensus.transport.frames import Channel

ASK_AGAIN_S: Final = 0.25


class _Links(Protocol):
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


class _Node(Protocol):
    @property
    def core(self) -> RaftCore: ...
    @property
    def leader(self) -> str | None: ...
    @property
    def is_leader(self) -> bool: ...


class LeaderTransfer:
    """The requesting side of a leadership transfer.

    `post` schedules an action for the start of the node's next turn.
    """

    def __init__(
        self, node: _Node, links: _Links, post: Callable[[Callable[[], None]], None]
    ) -> None:
        self._node, self._links, self._post = node, links, post
        self._waiters: set[asyncio.Future[None]] = set()

    def on_role_change(self) -> None:
        """Wake all tasks that are waiting for a role change."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def run(self, target: str | None, timeout_s: float) -> str | None:
        """Transfer leadership and return the new leader, or None if it did not change in time.

        Raises NotLeader if no leader is known.
        """
        before: str | None = None
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    leader = self._node.leader
                    before = before or leader
                    if leader is not None and (leader == target if target else leader != before):
                        return leader
                    if leader is not None and not await self._ask(target, leader):
                        return None
                    await self._role_change()
        except TimeoutError:
            self._post(self._node.core.cancel_transfer)
            if before is None:
                raise NotLeader(None) from None
            return None

    async def _ask(self, target: str | None, leader: str) -> bool:
        """Request the transfer. Return False if this node leads and no other voter can take over."""
        if not self._node.is_leader:
            self._links.send(leader, Channel.RAFT, encode(TransferRequest(target)))
            return True
        begun: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._post(partial(self._begin, target, begun))
        return await begun

    def _begin(self, target: str | None, begun: asyncio.Future[bool]) -> None:
        core = self._node.core
        try:
            possible = core.handing_over or core.transfer(target) is not None
        except NotLeader:
            possible = True  # the leader has just changed, as the caller will see
        if not begun.done():
            begun.set_result(possible)

    async def _role_change(self) -> None:
        """Wait for a role change, or until it is time to retry."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await asyncio.wait((waiter,), timeout=ASK_AGAIN_S)
        finally:
            self._waiters.discard(waiter)
