"""Requests a voter change from any node, and retries until the local log shows it as committed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from distroml.consensus.raft.core import RaftCore
from distroml.consensus.raft.messages import ChangeRefused, ChangeRequest
from distroml.consensus.raft.types import ChangeNotConfirmed, VotersUnchanged

ASK_AGAIN_S: Final = 0.05


async def change_voters(
    core: RaftCore,
    post: Callable[[Callable[[], None]], None],
    name: str,
    *,
    votes: bool,
    timeout_s: float,
) -> None:
    """Promote (if `votes`) or demote node `name`, and wait until the change is committed.

    `post` schedules a callback for the next iteration of the Raft loop.

    Raises:
        VotersUnchanged: the leader rejected the change.
        ChangeNotConfirmed: the change was not seen as committed within `timeout_s`.
    """
    raft, loop = core.raft, asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    refusals: list[ChangeRefused] = []

    def hear(refused: ChangeRefused) -> None:
        if (refused.request.name, refused.request.votes) == (name, votes):
            refusals[:] = [refused]

    def ask() -> None:
        core.request_change(ChangeRequest(name, votes, raft.membership.index))

    core.refusal_handlers.append(hear)
    try:
        while (name in raft.voters) != votes or raft.membership.index > raft.commit_index:
            is_late = loop.time() >= deadline
            if refusals and not refusals[0].for_now:
                raise VotersUnchanged(refusals[0].reason)
            if is_late:
                raise ChangeNotConfirmed(refusals[0].reason if refusals else "No leader responds.")
            post(ask)
            await asyncio.sleep(ASK_AGAIN_S)
    finally:
        core.refusal_handlers.remove(hear)
