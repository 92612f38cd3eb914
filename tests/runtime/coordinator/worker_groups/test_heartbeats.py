"""Whom a leader declares dead, tick by tick, and which groups it forgets."""

from __future__ import annotations

from typing import Any, cast

import msgspec
import pytest

from distroml.errors import Unavailable
from distroml.model.commands import Outcome
from distroml.model.worker_groups import (
    HEARTBEAT_TIMEOUT_S,
    KEEP_IDLE_S,
    KEEP_IDLE_WITH_CHECKPOINT_S,
)
from distroml.runtime.coordinator.worker_groups.expiry import Heartbeat, abandoned
from distroml.runtime.coordinator.worker_groups.heartbeats import TICK_S, Heartbeats
from tests.consensus.handlers.test_worker_groups import Log, leave, register, report, sender


class Node:
    """Plays Raft for one ``Heartbeats``."""

    def __init__(self) -> None:
        self.is_leader, self.leader, self.term, self.has_majority = True, None, 1, True
        self.log = Log(register("0a"), register("1a"))
        self.heartbeats = Heartbeats(
            cast(Any, self), cast(Any, None), lambda: self.log.state, self.propose
        )

    def status(self) -> Node:
        return self

    async def read_index(self, timeout_s: float) -> None:
        if not self.has_majority:
            raise TimeoutError

    async def propose(self, command: Any, timeout_s: float) -> Outcome:
        return self.log.apply(command)

    async def after_almost_a_timeout(self) -> list[str]:
        for _ in range(round(HEARTBEAT_TIMEOUT_S / TICK_S)):
            await self.heartbeats.tick()
        return [one.status for one in self.log.group.workers.values()]


async def test_only_its_own_heartbeat_keeps_a_session_alive() -> None:
    node = Node()
    assert await node.after_almost_a_timeout() == ["ALIVE", "ALIVE"]
    node.heartbeats.on_frame("b", msgspec.msgpack.encode(Heartbeat(**sender("0a"))))
    node.heartbeats.on_frame("b", b"\xc1")
    node.heartbeats.take(Heartbeat(**sender("1b")))
    assert await node.after_almost_a_timeout() == ["ALIVE", "DEAD"]


async def test_a_leader_that_was_cut_off_holds_that_against_nobody() -> None:
    node = Node()
    await node.after_almost_a_timeout()
    node.has_majority = False
    with pytest.raises(TimeoutError):
        await node.heartbeats.tick()
    node.has_majority, node.term = True, 3
    assert await node.after_almost_a_timeout() == ["ALIVE", "ALIVE"]


def test_a_node_without_a_leader_takes_no_heartbeat() -> None:
    node = Node()
    node.is_leader = False
    with pytest.raises(Unavailable):
        node.heartbeats.take(Heartbeat(**sender("0a")))


@pytest.mark.parametrize(
    ("saved", "kept_s"), [(False, KEEP_IDLE_S), (True, KEEP_IDLE_WITH_CHECKPOINT_S)]
)
def test_a_group_is_forgotten_long_after_its_last_worker(saved: bool, kept_s: float) -> None:
    log = Log(register("0a", 1), *[report("0a", 1)] * saved)
    assert not abandoned(log.state.worker_groups, 2 * kept_s)
    log.do(leave("0a"))
    assert not abandoned(log.state.worker_groups, kept_s)
    log.do(*abandoned(log.state.worker_groups, kept_s + 10))
    assert not log.state.worker_groups
