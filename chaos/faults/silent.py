"""Silent faults, which corrupt or slow down computation without a crash.

They affect the jobs in ``specs.WATCHED``, whose adapter reads its node's failpoints.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from chaos import operating
from chaos.cluster import ChaosNode
from chaos.faults.cluster import RETURN_TIMEOUT_S
from chaos.faults.strike import POLL_S, Inflict, Inflicted, Strike, Unfit
from chaos.records import Harmed, Trained
from chaos.specs import AUDITED, SAMPLED, WATCHED
from chaos.under_test.failpoints import HARMS, Failpoints, Harm, Hurts, claim_of

JOB_TIMEOUT_S = 15.0
"""How long to wait for a suitable job, since the jobs take turns."""
STRIKE_TIMEOUT_S = 5.0


async def strike_once(strike: Strike, jobs: tuple[str, ...] = tuple(WATCHED)) -> Inflicted:
    """Corrupt a single pass, in whichever of a node's workers starts one first."""
    node = await _node_with(strike, jobs)
    node.fail(strike.fault, _wanted(strike, jobs, once=True))
    claim = claim_of(strike.cluster.folder / HARMS, strike.fault)
    ends_s = strike.cluster.clock() + STRIKE_TIMEOUT_S
    while not claim.exists() and strike.cluster.clock() < ends_s:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    try:
        claim.touch(exist_ok=False)
    except FileExistsError:
        strike.strikes_now()
        return _inflicted(strike, node)
    raise Unfit(f"no worker of node {node.name} computed a step")


async def slow_down(strike: Strike) -> Inflicted:
    jobs = tuple(WATCHED)
    return _from_now_on(strike, await _node_with(strike, jobs), jobs)


def _from_now_on(strike: Strike, node: ChaosNode, jobs: tuple[str, ...]) -> Inflicted:
    strike.strikes_now()
    node.fail(strike.fault, _wanted(strike, jobs, once=False))
    return _inflicted(strike, node)


async def miscalculate(strike: Strike) -> Inflicted:
    """Make a node miscalculate in every pass.

    Only one node may do so at a time, because two faulty nodes out of three look like faulty training code.
    """
    node = await _node_with(strike, (AUDITED, SAMPLED))
    if others := [name for name, member in strike.cluster.nodes.items() if member.errs]:
        raise Unfit(f"node {others[0]} errs already")
    return _from_now_on(strike, node, (AUDITED, SAMPLED))


def witnessed(folder: Path, offset_s: float) -> list[Trained | Harmed]:
    """Read the records that the run's workers wrote, sorted by time.

    Args:
        offset_s: the run's clock minus the monotonic clock.
    """
    decoder = msgspec.json.Decoder(Trained | Harmed)
    records = [
        decoder.decode(line)
        for path in (folder / HARMS).glob("*.jsonl")
        for line in path.read_bytes().split(b"\n")[:-1]
    ]
    return sorted((replace(record, at_s=record.at_s + offset_s) for record in records), key=lambda record: record.at_s)  # fmt: skip


def _wanted(strike: Strike, jobs: tuple[str, ...], *, once: bool) -> Failpoints:
    hurts, bit = Hurts(strike.choice("hurts")), strike.planned.choices.get("bit", 0)
    return Failpoints(harms=(Harm(fault=strike.fault, hurts=hurts, bit=bit, jobs=jobs, once=once),))


async def _node_with(strike: Strike, jobs: tuple[str, ...]) -> ChaosNode:
    """Wait for a node that trains one of these jobs with over 20% of the steps remaining, and return it."""
    ends_s, names = strike.cluster.clock() + JOB_TIMEOUT_S, set[str]()
    while not names and strike.cluster.clock() < ends_s:
        await asyncio.sleep(POLL_S)
        names = {
            worker["node"]
            for job in await strike.active_jobs()
            if job["name"] in jobs and job["step"] < 0.8 * (job["total_steps"] or 0)
            for worker in job["workers"]
            if worker["phase"] == "TRAINING"
        }
    return strike.cluster.nodes[strike.one_of(sorted(names), f"worker of {' or '.join(jobs)}")]


def _inflicted(strike: Strike, node: ChaosNode) -> Inflicted:
    async def take_back() -> str:
        node.heal(strike.fault)
        return await operating.undo_drain(strike.cluster, node.name, RETURN_TIMEOUT_S)

    return Inflicted(nodes=(node.name,), detail={}, take_back=take_back)


INFLICT: dict[str, Inflict] = {
    "state-flipped": strike_once,
    "result-flipped": partial(strike_once, jobs=(AUDITED,)),
    "nan-once": strike_once,
    "host-errs": miscalculate,
    "host-slow": slow_down,
}
