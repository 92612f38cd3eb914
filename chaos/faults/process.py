"""Process faults: kills and suspensions, some of them timed to hit a recovery, commit or election."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Sequence

from chaos.cluster import ChaosNode
from chaos.faults import moments
from chaos.faults.strike import Inflict, Inflicted, Strike, TakeBack, Unfit, nodes_of, told
from chaos.processes import Process, Role
from distroml.errors import Conflict, NotFound, Unavailable

PAUSE_TIMEOUT_S = 5.0
RESUME_TIMEOUT_S = 28.0
"""The timeout for resuming a job. It is just below the limit for healing, since other faults can block a quorum."""


async def signal_workers(strike: Strike) -> Inflicted:
    """Send SIGKILL or SIGTERM to the scheduled number of workers."""
    number = signal.SIGTERM if strike.planned.kind == "worker-term" else signal.SIGKILL
    victims = await strike.processes(Role.WORKER, strike.choice("count"))
    return kill(strike, victims, number)


async def stop_workers(strike: Strike) -> Inflicted:
    """Suspend workers with SIGSTOP."""
    return stop(strike, await strike.processes(Role.WORKER, strike.choice("count")))


async def kill_forkserver(strike: Strike) -> Inflicted:
    """SIGKILL a forkserver, which makes the kernel kill its workers too."""
    node = await strike.node()
    victim = strike.one_of(node.processes(Role.FORKSERVER), f"forkserver on {node.name}")
    strike.strikes_now()
    victim.kill()
    return Inflicted(nodes=(node.name,), detail={"pid": victim.pid})


async def stop_agent(strike: Strike) -> Inflicted:
    """Suspend an agent with SIGSTOP."""
    agent = (await strike.node()).agent()
    return stop(strike, [agent] if agent else [])


async def kill_agent(strike: Strike) -> Inflicted:
    """Send SIGKILL or SIGTERM to an agent and hold it down for the duration of the fault."""
    node = await strike.node()
    number = signal.SIGTERM if strike.planned.kind == "agent-term" else signal.SIGKILL
    return _down(strike, [node], number)


async def node_off(strike: Strike) -> Inflicted:
    """Power off one node."""
    return off(strike, [await strike.node()])


async def majority_off(strike: Strike) -> Inflicted:
    """Power off a majority of the nodes at once."""
    nodes = list(strike.cluster.nodes.values())
    return off(strike, strike.some_of(nodes, strike.cluster.majority, "node"))


async def all_off(strike: Strike) -> Inflicted:
    """Power off all nodes at once."""
    return off(strike, list(strike.cluster.nodes.values()))


async def kill_in_recovery(strike: Strike) -> Inflicted:
    """Kill a worker, then kill a second target while a job is recovering."""
    (first,) = await strike.processes(Role.WORKER, 1)
    first.kill()
    await moments.recovery(strike.cluster)
    return await _then(strike, "recovery", {"first": told([first])})


async def kill_in_commit(strike: Strike) -> Inflicted:
    """Kill a target as soon as a checkpoint directory appears, aiming for the time before its commit."""
    checkpoint = await moments.checkpoint_appears(strike.cluster)
    return await _then(strike, "commit", {"checkpoint": str(checkpoint)})


async def kill_in_election(strike: Strike) -> Inflicted:
    """Kill the leader, then kill another agent during the election."""
    leader = await strike.node("leader")
    _down(strike, [leader], signal.SIGKILL)
    others = [n for n in strike.cluster.nodes.values() if n is not leader and n.running]
    try:
        await moments.election(strike.cluster, [node.name for node in others], leader.name)
        second = strike.one_of(others, "node that runs and does not lead")
    except BaseException:
        _let_go(strike, [leader])
        raise
    inflicted = _down(strike, [leader, second], signal.SIGKILL)
    detail = {"leader": leader.name, "second": second.name}
    return Inflicted(
        nodes=inflicted.nodes, detail=detail, take_back=inflicted.take_back, during="election"
    )


async def crash_loop(strike: Strike) -> Inflicted:
    """Kill an agent shortly after each of its starts."""
    node, up_s = await strike.node(), float(strike.choice("up_s"))
    node.hold(strike.fault)
    before = node.starts
    loop = asyncio.create_task(_crash_again_and_again(node, up_s), name="crash loop")

    async def take_back() -> str:
        loop.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await loop
        _let_go(strike, [node])
        return f"{node.starts - before} starts"

    return Inflicted(nodes=(node.name,), detail={"up_s": up_s}, take_back=take_back)


async def _crash_again_and_again(node: ChaosNode, up_s: float) -> None:
    while True:
        if agent := node.agent():
            agent.kill()
        await asyncio.sleep(moments.POLL_S)
        node.start()
        await asyncio.sleep(up_s)


async def _then(strike: Strike, during: str, detail: dict[str, object]) -> Inflicted:
    """Kill the target that the fault's ``then`` choice names: a worker, an agent, the leader or a whole node."""
    target = strike.choice("then")
    strike.strikes_now()
    if target == "worker":
        then = kill(strike, await strike.processes(Role.WORKER, 1))
    elif target == "node":
        then = off(strike, [await strike.node("any")])
    else:
        node = await strike.node("leader" if target == "leader" else "any")
        then = _down(strike, [node], signal.SIGKILL)
    return Inflicted(
        nodes=then.nodes,
        detail={**detail, "then": target, **then.detail},
        take_back=then.take_back,
        during=during,
    )


def kill(
    strike: Strike, victims: Sequence[Process], number: signal.Signals = signal.SIGKILL
) -> Inflicted:
    """Send a fatal signal to the processes. Raise ``Unfit`` if all have already exited."""
    strike.strikes_now()
    hit = [victim for victim in victims if victim.signal(number)]
    if not hit:
        raise Unfit("the processes ended before they could be hit")
    return Inflicted(
        nodes=nodes_of(hit), detail={"signal": number.name, "pids": [p.pid for p in hit]}
    )


def stop(strike: Strike, victims: Sequence[Process]) -> Inflicted:
    """Suspend the processes until the fault is healed. Raise ``Unfit`` if all have already exited."""
    strike.strikes_now()
    hit = [victim for victim in victims if victim.signal(signal.SIGSTOP)]
    if not hit:
        raise Unfit("the process ended before it could be stopped")

    async def take_back() -> str:
        gone = [victim.pid for victim in hit if not victim.signal(signal.SIGCONT)]
        return f"ended meanwhile: {gone}" if gone else ""

    detail = {"signal": "SIGSTOP", "pids": [victim.pid for victim in hit]}
    return Inflicted(nodes=nodes_of(hit), detail=detail, take_back=take_back)


def _down(strike: Strike, nodes: Sequence[ChaosNode], number: signal.Signals) -> Inflicted:
    """Signal only the agents of these nodes, and hold them down."""
    strike.strikes_now()
    agents = []
    for node in nodes:
        node.hold(strike.fault)
        if agent := node.agent():
            agent.signal(number)
            agents.append(agent)
    detail = {"signal": number.name, "pids": [agent.pid for agent in agents]}
    return Inflicted(
        nodes=tuple(node.name for node in nodes), detail=detail, take_back=_return(strike, nodes)
    )


def off(strike: Strike, nodes: Sequence[ChaosNode]) -> Inflicted:
    """Kill all processes of these nodes as simultaneously as possible, and hold the nodes down."""
    strike.strikes_now()
    for node in nodes:
        node.hold(strike.fault)
    victims = power_off(nodes)
    return Inflicted(
        nodes=tuple(node.name for node in nodes),
        detail={"pids": [victim.pid for victim in victims]},
        take_back=_return(strike, nodes),
    )


def power_off(nodes: Sequence[ChaosNode]) -> list[Process]:
    """SIGKILL all agents first, then kill and return the nodes' remaining processes."""
    for node in nodes:
        if agent := node.agent():
            agent.kill()
    return [victim for node in nodes for victim in node.power_off()]


def _return(strike: Strike, nodes: Sequence[ChaosNode]) -> TakeBack:
    async def take_back() -> None:
        _let_go(strike, nodes)

    return take_back


def _let_go(strike: Strike, nodes: Sequence[ChaosNode]) -> None:
    for node in nodes:
        node.let_go(strike.fault)
        if not node.held:
            node.start()


async def pause_job(strike: Strike) -> Inflicted:
    """Pause a job that has workers, as a user would."""

    async def at_work() -> list[str]:
        return sorted(job["job_id"] for job in await strike.active_jobs() if job["workers"])

    job_id = strike.one_of(await strike.soon(at_work), "job with workers")
    try:
        async with strike.cluster.client(timeout_s=PAUSE_TIMEOUT_S) as client:
            with contextlib.suppress(Unavailable):  # it may take effect all the same
                await client.pause(job_id)
    except (Conflict, NotFound) as error:
        raise Unfit(error.detail) from None

    async def resume() -> None:
        async with strike.cluster.client(timeout_s=RESUME_TIMEOUT_S) as client:
            with contextlib.suppress(Conflict, NotFound):  # it has ended meanwhile
                await client.resume(job_id)

    return Inflicted(nodes=(), detail={"job_id": job_id}, take_back=resume)


INFLICT: dict[str, Inflict] = {
    "worker-kill": signal_workers,
    "workers-kill": signal_workers,
    "worker-term": signal_workers,
    "worker-stop": stop_workers,
    "forkserver-kill": kill_forkserver,
    "agent-kill": kill_agent,
    "agent-term": kill_agent,
    "agent-stop": stop_agent,
    "leader-kill": kill_agent,
    "leader-stop": stop_agent,
    "node-off": node_off,
    "majority-off": majority_off,
    "all-off": all_off,
    "kill-in-recovery": kill_in_recovery,
    "kill-in-commit": kill_in_commit,
    "kill-in-election": kill_in_election,
    "crash-loop": crash_loop,
    "job-pause": pause_job,
}
