"""The checks of the self-test. Each runs jobs, whose outcomes the module ``verdicts`` evaluates."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from distroml.client.asynchronous import AsyncClient, Json
from distroml.sdk.selftest import hardware, verdicts
from distroml.sdk.selftest.findings import Finding
from distroml.sdk.selftest.hardware import NodeCapacity, Pool
from distroml.sdk.selftest.jobs import ORPHAN_LIMIT_S, Jobs, NoRoom
from distroml.sdk.selftest.records import Outcome, Probe, Sum
from distroml.sdk.selftest.verdicts import MIB, Device, skipped
from distroml.spec.strategies import STRATEGIES

if TYPE_CHECKING:
    from distroml.client import types

QUICK_STRATEGIES: Final = ("data_parallel", "fsdp")
STEPS: Final = 12
ROUND_STEPS: Final = 2
KILL_EVERY: Final = 3
WIDE: Final = 128
"""A width of the model at which its gradients are large enough for the hierarchical sum."""
MAX_PROBES_AT_ONCE: Final = 32
MAX_RANKS: Final = 8
SLOTS_TIMEOUT_S: Final = 10.0
"""How long to wait for finished jobs to free their slots."""


@dataclass
class Selftest:
    """The state that the checks of one self-test share."""

    client: AsyncClient
    jobs: Jobs
    quick: bool
    nodes: list[types.NodeView]
    gpus: types.GpuList
    devices: list[Device] = field(default_factory=list)
    """The devices that the inventory check has probed."""

    async def pool(self, ranks: int) -> Pool:
        """Return the largest pool of identical nodes with free slots, excluding nodes that have a faulty device.

        Raises:
            TooSmall: the pool has capacity for fewer than ``ranks`` ranks.
        """
        wrong = verdicts.faults(self.devices)
        unfit = {device.place for device in self.devices if device.label in wrong}
        healthy = {
            device.place: device.probe for device in self.devices if device.place not in unfit
        }
        expected = hardware.largest_pool(hardware.places(self.nodes, self.gpus["gpus"]), healthy)
        ends = asyncio.get_running_loop().time() + SLOTS_TIMEOUT_S
        while True:
            nodes, gpus = (await self.client.nodes())["nodes"], (await self.client.gpus())["gpus"]
            known = [node for node in nodes if node["name"] in hardware.aliases(self.nodes)]
            pool = hardware.largest_pool(hardware.places(known, gpus), healthy)
            if pool.room >= expected.room or asyncio.get_running_loop().time() > ends:
                break
            await asyncio.sleep(0.2)
        if pool.room < ranks:
            kind = "GPUs of one model" if self.gpus["gpus"] else "slots on nodes of one kind"
            raise TooSmall(f"it needs {ranks} free and sound {kind}, and there are {pool.room}")
        return pool

    def ranks(self, pool: Pool) -> int:
        """Return the number of ranks for a training job, which must divide the model's layers and heads."""
        return 4 if pool.room >= 4 and not self.quick else 2


class TooSmall(Exception):
    """The cluster is too small for a check. The message states what the check needs."""


Findings = AsyncIterator[Finding]


async def inventory(test: Selftest) -> Findings:
    """Report the problems that the cluster already knows, and probe each node's devices for the later checks."""
    for finding in verdicts.inventory(test.nodes, test.gpus):
        yield finding
    places = hardware.places(test.nodes, test.gpus["gpus"])
    for at in range(0, len(places), MAX_PROBES_AT_ONCE):
        batch = places[at : at + MAX_PROBES_AT_ONCE]
        started = {
            place: await test.jobs.submit(
                "probe", [place], place.room if place.model else 1, _probe(place.device)
            )
            for place in batch
            if place.room
        }
        for place in batch:
            for finding in await _probed(test, place, started.get(place)):
                yield finding
    for finding in verdicts.versions(device.probe for device in test.devices):
        yield finding


async def _probed(test: Selftest, place: NodeCapacity, job_id: str | None) -> list[Finding]:
    if job_id is None:
        return [skipped(f"{place.alias} has no free {'GPU' if place.model else 'slot'}")]
    try:
        outcome = await test.jobs.outcome(job_id)
    except NoRoom as error:
        await test.jobs.end(job_id)
        return [skipped(f"{place.alias}: its probe did not get slots", str(error))]
    indexes = {view["uuid"]: view["index"] for view in test.gpus["gpus"]}
    probes = outcome.all(Probe)
    for probe in probes:
        gpu = f"GPU {indexes[probe.gpu]}" if probe.gpu in indexes else f"rank {probe.rank}'s GPU"
        label = f"{gpu} of {place.alias}" if place.model else place.alias
        test.devices.append(Device(label, place, probe, job_id))
    if problem := verdicts.unfinished(f"probe of {place.alias}", outcome):
        return [problem]
    if not probes:
        return [verdicts.failed(f"the probe of {place.alias} has not reported", "", job_id)]
    return list(verdicts.host(place, probes[0], test.gpus))


async def bits(test: Selftest) -> Findings:
    """Check that probed devices with the same model and torch version computed bitwise identical results."""
    for finding in verdicts.bits(test.devices):
        yield finding
    if left_out := len(test.gpus["gpus"]) - sum(
        bool(device.place.model) for device in test.devices
    ):
        yield skipped(
            f"{left_out} GPUs were not probed: in use, out of use, without a slot, or MIG"
        )
    elif not test.devices:
        yield skipped("no node was probed")


async def bandwidth(test: Selftest) -> Findings:
    """Measure the bandwidth of collective sums within one node and between nodes."""
    pool = await test.pool(2)
    size_bytes = (4 if test.quick else 256 if pool.model else 32) * MIB
    most = 2 if test.quick else MAX_RANKS
    script = _script("bandwidth", pool, size_bytes)
    roomiest, spread = pool.places[0], pool.places[:most]
    if (ranks := min(roomiest.room, most)) < 2:
        yield skipped("within a node: none has room for two ranks")
    else:
        outcome = await test.jobs.run("bandwidth", [roomiest], ranks, script)
        yield verdicts.bandwidth(f"within {roomiest.alias}", outcome, ranks, size_bytes)
    if (ranks := len(spread)) < 2:
        yield skipped("between nodes: only one has room")
        return
    apart = script | {"resources": {"nodes": ranks}}
    outcome = await test.jobs.run("bandwidth", spread, ranks, apart)
    is_one_host = len({record.machine for record in outcome.all(Sum)}) == 1
    where = "between nodes of one host" if is_one_host else "between hosts"
    yield verdicts.bandwidth(where, outcome, ranks, size_bytes)
    if is_one_host:
        yield skipped("between hosts: these nodes share one")


async def strategies(test: Selftest) -> Findings:
    """Check that each strategy's result is unchanged by a kill, a resume from a checkpoint, or fewer ranks."""
    pool = await test.pool(2)
    workers, run = test.ranks(pool), test.jobs.run
    undisturbed: dict[str, Outcome] = {}
    for strategy in QUICK_STRATEGIES if test.quick else STRATEGIES:
        if strategy in ("hsdp", "hybrid") and workers < 4:
            yield skipped(f"{strategy}: its mesh needs 4 ranks, and there is room for {pool.room}")
            continue
        plain, name = _training(strategy, STEPS), strategy.replace("_", "-")
        first = await run(name, pool.places, workers, plain)
        others = {}
        if not first.problem:
            undisturbed[strategy] = first
            killed = _training(strategy, STEPS, kills=1, kill_every=STEPS // 2 + 1)
            others["killed"] = await run(f"{name}-killed", pool.places, workers, killed)
            resumed = plain | {"init_from": {"job": first.job_id, "step": STEPS // 2}}
            others["resumed"] = await run(f"{name}-resumed", pool.places, workers, resumed)
        yield verdicts.same_end(f"{strategy} on {workers} ranks", first, others)
    async for finding in _shrunk(test, pool, workers, undisturbed):
        yield finding


async def _shrunk(
    test: Selftest, pool: Pool, workers: int, undisturbed: dict[str, Outcome]
) -> Findings:
    """Check that each strategy gives the same result on fewer ranks.

    A drain would move other users' ranks. So the jobs are confined to one node, whose surplus slots a filler job
    occupies.
    """
    place = pool.places[-1]
    ranks = min(place.room, workers - 1)
    if undisturbed and (surplus := place.room - ranks):
        idle = {"script": f"python -c 'import time; time.sleep({ORPHAN_LIMIT_S})'"}
        filler = await test.jobs.submit("filler", [place], surplus, idle)
        if problem := verdicts.unfinished(
            "filler", await test.jobs.outcome(filler, lambda _: True)
        ):
            yield problem
            return
    for strategy, first in undisturbed.items():
        fields = _training(strategy, STEPS) | {"resources": {"min_workers": 1}}
        name = f"{strategy.replace('_', '-')}-shrunk"
        shrunk = await test.jobs.run(name, [place], workers, fields)
        if verdicts.has_shrunk(shrunk, workers):
            yield verdicts.same_end(strategy, first, {"shrunk": shrunk})
        else:
            yield skipped(f"{strategy}, shrunk: other jobs have made room for all its ranks")


async def kills(test: Selftest) -> Findings:
    """Check that many kills neither change the result nor leak resources in the survivors."""
    pool = await test.pool(2)
    planned = 6 if test.quick else 20
    steps, workers = (planned + 2) * KILL_EVERY, test.ranks(pool)
    plain = _training("data_parallel", steps)
    disturbed = _training("data_parallel", steps, kills=planned, kill_every=KILL_EVERY)
    # Use only hosts that the job needs. If it completed without a host after repeated kills there, that host could be
    # set aside.
    on = pool.fewest_for(workers)
    undisturbed = await test.jobs.run("unkilled", on, workers, plain)
    killed = await test.jobs.run("kills", on, workers, disturbed)
    for finding in verdicts.kills(undisturbed, killed, planned):
        yield finding


async def hosts(test: Selftest) -> Findings:
    """Check that a job across two nodes survives kills with the same result."""
    pool = await test.pool(2)
    on, ranks, where = _on_two_nodes(pool)
    if len(on) < 2:
        raise TooSmall("it needs room on two nodes of one kind")
    # Kill once in each phase, but only if the job cannot do without the victim's host; see ``kills``.
    planned = 4 if ranks == sum(place.room for place in on) else 1
    steps, batch = planned * KILL_EVERY + STEPS, {"hyperparameters": {"batch_size": 2 * ranks}}
    plain = _training("data_parallel", steps, width=WIDE)
    disturbed = _training("data_parallel", steps, width=WIDE, kills=planned, kill_every=KILL_EVERY)
    undisturbed = await test.jobs.run("hosts", on, ranks, plain | batch)
    killed = await test.jobs.run("hosts-killed", on, ranks, disturbed | batch)
    for finding in verdicts.across_hosts(where, undisturbed, killed, planned):
        yield finding


async def in_place(test: Selftest) -> Findings:
    """Check that an Accelerate script recovers in place with the same result."""
    pool = await test.pool(2)
    on, ranks, where = _on_two_nodes(pool)
    lacking = {device.place.name for device in test.devices if not device.probe.has_accelerate}
    if aliases := [place.alias for place in on if place.name in lacking]:
        yield skipped(f"its script needs the package accelerate on {' and '.join(aliases)}")
        return
    fields = {"in_place": True, "resources": {"nodes": len(on)}}
    plain, disturbed = (
        _script("in_place", pool, STEPS, step) | fields for step in (STEPS, STEPS // 2)
    )
    undisturbed = await test.jobs.run("in-place", on, ranks, plain)
    killed = await test.jobs.run("in-place-killed", on, ranks, disturbed | {"max_restarts": 2})
    yield verdicts.in_place(where, undisturbed, killed)


def _on_two_nodes(pool: Pool) -> tuple[tuple[NodeCapacity, ...], int, str]:
    """Return the two nodes with the most free slots, the number of ranks to run on them, and a description."""
    on = pool.places[:2]
    room = sum(place.room for place in on)
    ranks = room if pool.model else min(room, MAX_RANKS)
    return on, ranks, f"{ranks} ranks on {' and '.join(place.alias for place in on)}"


async def scripts(test: Selftest) -> Findings:
    """Check that two concurrent scripts get different GPUs, and that an elastic script survives a kill."""
    pool = await test.pool(2)
    # Prefer a single node, since only scripts on the same node could get the same GPU.
    on = pool.fewest_for(2)
    holding = _probe(pool.device, ORPHAN_LIMIT_S)
    pair = [await test.jobs.submit("neighbour", on, 1, holding) for _ in range(2)]
    seen = [await test.jobs.outcome(job_id, lambda now: bool(now.all(Probe))) for job_id in pair]
    yield verdicts.side_by_side(seen)
    for job_id in pair:
        await test.jobs.end(job_id)
    plain, disturbed = (_script("elastic", pool, STEPS, step) for step in (STEPS, STEPS // 2))
    undisturbed = await test.jobs.run("elastic", pool.places, 2, plain)
    killed = await test.jobs.run("elastic-killed", pool.places, 2, disturbed | {"max_restarts": 2})
    yield verdicts.same_end("an elastic script", undisturbed, {"killed": killed})


async def speed(test: Selftest) -> Findings:
    """Compare step time and peak memory with those of PyTorch's DDP."""
    pool = await test.pool(2)
    # Adapter jobs and scripts are placed differently, so restrict both to the fewest nodes that hold two ranks.
    on = pool.fewest_for(2)
    ranks = min(sum(place.room for place in on), 2 if test.quick else MAX_RANKS)
    # A GPU must be kept busy, or only Python is measured.
    is_large = bool(pool.model) and not test.quick
    steps, width, context, batch = (30, 512, 256, 8) if is_large else (20, 128, 32, 4)
    timed = {
        "entrypoint": "selftest.adapter:Timed",
        "model_options": {"width": width, "context": context},
        "hyperparameters": {"batch_size": batch * ranks},
        "steps": steps,
        "checkpointing": {"enabled": False},
    }
    ours = await test.jobs.run("timed", on, ranks, timed)
    ddp = await test.jobs.run("ddp", on, ranks, _script("ddp", pool, steps, width, context, batch))
    yield verdicts.speed(ours, ddp, ranks, "GPU memory" if pool.model else "resident memory")


def _probe(device: str, hold_s: int = 0) -> Json:
    return {"script": f"python -m selftest.probe {device} {hold_s}"}


def _script(name: str, pool: Pool, *numbers: int) -> Json:
    words = " ".join(map(str, numbers))
    return {"script": f"python -m selftest.scripts {name} {pool.device} {words}"}


def _training(strategy: str, steps: int, **model_options: int) -> Json:
    options: Json = {
        "hybrid": {"mesh": {"pipeline": 2, "tensor": 2}},
        "local_sgd": {"sync_every_n_steps": ROUND_STEPS},
        "diloco": {"sync_every_n_steps": ROUND_STEPS},
    }
    return {
        "entrypoint": "selftest.adapter:Training",
        "model_options": {"width": 32, "context": 16, **model_options},
        "distributed": {"strategy": strategy, **options.get(strategy, {})},
        "hyperparameters": {"batch_size": 8},
        "steps": steps,
        "checkpointing": {"every_n_steps": steps // 2},
        "max_restarts": 3,
    }


CHECKS: Final[dict[str, tuple[str, Callable[[Selftest], Findings]]]] = {
    "inventory": ("Inventory, versions, shared and locked memory", inventory),
    "bits": ("The same bits on every device of a model", bits),
    "bandwidth": ("Bandwidth of the ordered sum and of all-reduce", bandwidth),
    "strategies": ("Strategies undisturbed, killed, resumed and shrunk", strategies),
    "kills": ("Many kills without growing memory", kills),
    "hosts": ("A job on all GPUs of two hosts, with kills", hosts),
    "in-place": ("A script that recovers in place", in_place),
    "scripts": ("Two scripts side by side, and an elastic one", scripts),
    "speed": ("Step time and memory beside DDP", speed),
}
"""The title and function of each check, in run order. The first probes the nodes for all the others."""
