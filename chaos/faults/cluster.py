"""Operational faults: changes of the voters, and a host on which every worker fails."""

from __future__ import annotations

import asyncio
import contextlib

from chaos import operating
from chaos.cluster import ChaosNode
from chaos.faults.process import off
from chaos.faults.strike import Inflict, Inflicted, Strike, Unfit, repeat
from chaos.processes import Role
from chaos.records import Outcome
from chaos.schedule import minority

RETURN_TIMEOUT_S = 10.0
"""The timeout for restoring a voter or host. If other faults delay that longer, ``operating.mend`` does it."""
IN_FLIGHT_S = 0.03
"""About how long a change of voters takes."""
FAILING_S = 0.3
"""The interval between kills on a failing host."""


async def claim_vote(strike: Strike, node: ChaosNode, among: set[str]) -> None:
    """Record that a node is about to lose its vote, in ``among`` (``unproven_voters`` or ``removed_voters``).

    Raises:
        Unfit: the node has no vote already, or more than a minority would be without one.
    """
    cluster = strike.cluster
    for name in sorted(cluster.unproven_voters):
        health = None if cluster.nodes[name].is_to_forget else await cluster.health(name)
        if health is not None and health["details"]["raft_proven"]:
            cluster.unproven_voters.discard(name)
    away = cluster.unproven_voters | cluster.removed_voters
    if node.name in away or len(away) >= minority(len(cluster.nodes)):
        raise Unfit(f"{', '.join(sorted(away))} must count as a voter again first")
    among.add(node.name)


async def remove_voter(strike: Strike) -> Inflicted:
    """Remove a voter. It continues as a learner until the fault is healed."""
    cluster, how = strike.cluster, strike.choice("how")
    node, leader = await strike.node(), await strike.node("leader")
    await claim_vote(strike, node, cluster.removed_voters)
    strike.strikes_now()
    down = off(strike, [node]) if how == "dead" else None
    if down is not None:
        # Wait for an election; without one, the request below fails.
        with contextlib.suppress(Unfit):
            leader = await strike.node("leader")
    request = asyncio.create_task(operating.ask(leader, "DELETE", operating.voter_path(node.name)))
    if how == "leader-dies":
        await asyncio.sleep(2 * IN_FLIGHT_S * strike.planned.pick)
        down = off(strike, [leader])
    response = await request
    if response.outcome is Outcome.FAILED and down is None:
        cluster.removed_voters.discard(node.name)
        raise Unfit(f"node {node.name} is not removed: {response.error}")

    async def take_back() -> str:
        if down is not None and down.take_back is not None:
            await down.take_back()
        return await operating.add_voter(cluster, node.name, RETURN_TIMEOUT_S)

    return Inflicted(
        nodes=tuple(sorted({node.name, *(down.nodes if down else ())})),
        detail={"voter": node.name, "answer": response.error or "removed"},
        take_back=take_back,
    )


async def fail_host(strike: Strike) -> Inflicted:
    """Repeatedly kill every worker on one host, while its agent stays healthy."""
    (first,) = await strike.processes(Role.WORKER, 1)
    node, killed = strike.cluster.nodes[first.node], set[int]()
    strike.strikes_now()
    stop = repeat(
        lambda: killed.update(
            worker.pid for worker in node.processes(Role.WORKER) if worker.kill()
        ),
        FAILING_S,
    )

    async def take_back() -> str:
        await stop()
        error = await operating.undo_drain(strike.cluster, node.name, RETURN_TIMEOUT_S)
        return error or f"{len(killed)} workers were killed"

    return Inflicted(nodes=(node.name,), detail={}, take_back=take_back)


INFLICT: dict[str, Inflict] = {"voter-removed": remove_voter, "host-fails": fail_host}
