"""The parts of ``bench real`` that time recoveries with warm standby processes, and what a rehearsal costs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from bench import ft_launcher
from bench.launchers import restarted_by_torchrun, stamps_in, submitted
from bench.live_job import until_warm
from bench.parts import Bench
from bench.processes import Broken
from bench.real.finetunes import RANKS, model_folder, tokens_file
from bench.real.scale import Scale
from bench.real.timing import TIMEOUT_S, Run
from bench.real.warm_job import Fault, WarmJob
from bench.table import Aim, Row, alone, compare, median
from distroml.common.host.process_tree import read_proc
from distroml.local_cluster import LocalCluster

PROGRAMS = Path(__file__).with_name("programs")
CALM_STEPS = 3
COMPILED_LAYERS = 2
STEPS_PER_ROUND = 4
"""The steps that each round adds to either side of the comparison with and without a rehearsal."""
SLOWDOWN = 0.03
NOT_DUE_S = 100_000
"""A delay with which only a move begins a rehearsal."""

Launcher = Callable[
    [Sequence[str], int, Path, Mapping[str, str]], AbstractAsyncContextManager[object]
]


class Workload(NamedTuple):
    """A program of ``programs``, and the way in which it trains."""

    name: str
    program: str
    options: tuple[str, ...] = ()

    @property
    def is_trainer(self) -> bool:
        return self.program == "trainer"

    @property
    def is_compiled(self) -> bool:
        return "--compile" in self.options

    def compiled(self) -> Workload:
        return Workload(f"{self.name}, compiled", self.program, (*self.options, "--compile"))


TRAINER = Workload("Trainer with --in-place", "trainer")
DDP = Workload("a DDP loop", "loop", ("--ddp", "--tokens=64"))
FSDP2 = Workload("an FSDP2 loop", "loop", ("--tokens=64",))


class Costs(NamedTuple):
    """The time lost to each fault of a run, its calm step, and its peak memory before the first fault."""

    lost_s: list[float]
    step_s: float
    memory_gib: float


async def killed_rank(workload: Workload, bench: Bench[Scale]) -> list[Row]:
    ours = await _measure(workload, bench, WarmJob.kill_rank)
    peers: dict[str, Launcher] = {"torchrun": restarted_by_torchrun}
    if workload == TRAINER and ft_launcher.installed():
        peers[ft_launcher.version()] = ft_launcher.restarted
    elif workload == TRAINER:
        bench.say(ft_launcher.HOW_TO_GET)
    share, what = 1 / 10 if workload.is_compiled else 1 / 5, f"a killed rank of {workload.name}"
    return [
        row
        for name, launcher in peers.items()
        for row in _rows(what, ours, name, await _restarts(workload, bench, name, launcher), share)
    ]


async def lost_host(bench: Bench[Scale]) -> list[Row]:
    ours = await _measure(TRAINER, bench, WarmJob.lose_host, hosts=RANKS + 1, spares=1)
    peer = await _restarts(TRAINER, bench, "torchrun", restarted_by_torchrun)
    return _rows("a lost host, and a spare that did not know its rank", ours, "torchrun", peer, 0.5)


async def planned_move(bench: Bench[Scale]) -> list[Row]:
    ours = await _measure(TRAINER, bench, WarmJob.move_rank, hosts=RANKS + 1)
    peer = await _restarts(TRAINER, bench, "torchrun", restarted_by_torchrun)
    steps = [lost_s / ours.step_s for lost_s in ours.lost_s]
    pause = alone("a planned move: the pause", steps, unit="steps", aim=Aim("ours", "<=", 2))
    return [pause, *_rows("a planned move", ours, "torchrun", peer, None)]


async def slowdown(bench: Bench[Scale]) -> list[Row]:
    """Compare steps beside paced rehearsals with the same steps of a job that has none."""
    count = STEPS_PER_ROUND * bench.scale.kills
    async with _job(TRAINER, bench, rehearse_after_s=1) as job:
        await job.standbys("rehearsal_pid")
        await job.standbys("ready")
        first = (await job.run.next()).step + 1
        during_s, delay = await _pace(job.run, first, count)
        if any(each["is_warm"] for each in await job.standbys("rehearsal_pid")):
            raise Broken("a rehearsal had ended before the steps beside it were timed")
    (other := bench.directory.with_name(f"{bench.directory.name}-calm")).mkdir()
    async with _job(TRAINER, replace(bench, directory=other), rehearse_after_s=NOT_DUE_S) as job:
        await job.standbys("ready")
        calm_s, usual_delay = await _pace(job.run, first, count)
    aim, what = Aim("ratio", ">=", round(1 / (1 + SLOWDOWN), 3)), "a step during the rehearsals"
    waits = "the share of the time that they make ranks wait for a core"
    return [
        compare(
            what, "s", "lower", ours=[during_s], peer_name="without them", peer=[calm_s], aim=aim
        ),
        alone(waits, [delay - usual_delay], unit="1", aim=Aim("ours", "<=", SLOWDOWN)),
    ]


def _rows(what: str, ours: Costs, name: str, peer: Costs, share: float | None) -> list[Row]:
    aim = Aim("ratio", ">=", round(1 / share)) if share and name == "torchrun" else None
    note = f"{median(ours.lost_s) / median(peer.lost_s):.2f} of its restart; a step takes {ours.step_s:.2f} s"
    lost = compare(
        f"{what}: time lost",
        "s",
        "lower",
        ours=ours.lost_s,
        peer_name=name,
        peer=peer.lost_s,
        aim=aim,
        note=note,
    )
    memory = compare(
        f"{what}: memory",
        "GiB",
        "lower",
        ours=[ours.memory_gib],
        peer_name=name,
        peer=[peer.memory_gib],
    )
    return [lost, memory]


def _moments(kills: int) -> list[float]:
    """Return the fractions of a step at which the faults come."""
    return [(number + 0.5) / kills for number in range(kills)]


async def _measure(
    workload: Workload, bench: Bench[Scale], fault: Fault, *, hosts: int = 1, spares: int = 0
) -> Costs:
    lost_s, memory_gib = [], 0.0
    # A host's own warm processes are lost with it, and one machine has no memory for them all.
    rehearses = fault is WarmJob.kill_rank
    delay_s = 0 if rehearses else NOT_DUE_S
    async with _job(workload, bench, hosts=hosts, spares=spares, rehearse_after_s=delay_s) as job:
        for moment in _moments(bench.scale.kills):
            await job.warm_up(rehearses=rehearses)
            if not job.step_s:
                await job.run.next()  # this step includes the pause
                job.step_s, memory_gib = await job.run.step_s(CALM_STEPS), job.run.peak_gib
            lost_s.append(await fault(job, moment * job.step_s))
            bench.say(f"{workload.name}: lost {lost_s[-1]:.2f} s; a step takes {job.step_s:.2f} s")
    return Costs(lost_s, job.step_s, memory_gib)


async def _restarts(
    workload: Workload, bench: Bench[Scale], name: str, launcher: Launcher
) -> Costs:
    """Time the cold restarts of a baseline, unless an earlier part has. Each begins again at the first step."""
    result = bench.directory.parent / f"{workload.name} under {name}.json"
    if result.exists():
        return msgspec.json.decode(result.read_bytes(), type=Costs)
    run, lost_s = Run(bench.directory / name.split()[0]), []
    script = [f"{__package__}.programs.{workload.program}", *arguments_of(workload, bench, run)]
    script += [f"--output={run.folder}/out"] if workload.is_trainer else []
    async with launcher(script, RANKS, run.folder, _environment(bench)):
        step_s, memory_gib = await run.step_s(CALM_STEPS), run.peak_gib
        for moment in _moments(bench.scale.kills):
            await asyncio.sleep(moment * step_s)
            lost_s.append(await run.restart_s() - step_s)
            bench.say(f"{name}: lost {lost_s[-1]:.2f} s; a step takes {step_s:.2f} s")
    result.write_bytes(msgspec.json.encode(costs := Costs(lost_s, step_s, memory_gib)))
    return costs


@asynccontextmanager
async def _job(
    workload: Workload,
    bench: Bench[Scale],
    *,
    hosts: int = 1,
    spares: int = 0,
    rehearse_after_s: int = 0,
) -> AsyncIterator[WarmJob]:
    """Run a workload on one node, or on several with one slot each, beside a leader that has none."""
    learners, slots = (0, [RANKS]) if hosts == 1 else (hosts, [0, *[1] * hosts])
    variables = {"DISTROML_REHEARSE_AFTER": str(rehearse_after_s), "DISTROML_SNAPSHOT_EVERY": "1"}
    fields = {"env": _environment(bench) | variables, "in_place": workload.is_trainer}
    model_of(workload, bench)  # first, so that its memory does not count
    nodes = LocalCluster(bench.directory / "nodes", nodes=1, learners=learners, slots=slots)
    async with nodes as cluster:
        await until_warm(cluster, *list(cluster.nodes)[-hosts:])
        run = Run(bench.directory / "ours")
        arguments = arguments_of(workload, bench, run) + (
            [] if workload.is_trainer else ["--steps", f"--begins={run.begins}"]
        )
        script = PROGRAMS / f"{workload.program}.py"
        async with submitted(
            cluster,
            script,
            arguments,
            RANKS,
            run.folder,
            spares=spares,
            hang_limit_s=TIMEOUT_S,
            **fields,
        ) as job:
            yield WarmJob(job, run)


def arguments_of(workload: Workload, bench: Bench[Scale], run: Run) -> list[str]:
    data = [f"--data={tokens_file(bench.directory)}"] if workload.is_trainer else []
    return [
        f"--model={model_of(workload, bench)}",
        f"--stamps={run.stamps}",
        *data,
        *workload.options,
    ]


def model_of(workload: Workload, bench: Bench[Scale]) -> Path:
    layers = COMPILED_LAYERS if workload.is_compiled else bench.scale.layers
    folder = bench.directory.parent / f"model-{layers}"
    return folder if folder.exists() else model_folder(layers, folder)


def _environment(bench: Bench[Scale]) -> dict[str, str]:
    """Return the variables of both sides. They share torch's cache, which any restart on the same host finds filled."""
    return {"TORCHINDUCTOR_CACHE_DIR": str(bench.directory.parent / "compiled")}


async def _pace(run: Run, after: int, steps: int) -> tuple[float, float]:
    """Return the mean time of the steps that follow step ``after``, and the share of it for which ranks wait for a core."""
    await run.until(lambda stamp: stamp.step >= after - 1)
    first, pids = await run.next(), {stamp.pid for stamp in stamps_in(run.stamps)}
    waited_s = _waited_s(pids)
    last = (await run.until(lambda stamp: stamp.step >= first.step + steps))[-1]
    taken_s = last.at_s - first.at_s
    return taken_s / (last.step - first.step), (_waited_s(pids) - waited_s) / taken_s


def _waited_s(pids: set[int]) -> float:
    """Return how long the main threads of these processes, which do all their computing, have waited for a core."""
    return sum(int(read_proc(Path(f"/proc/{pid}/schedstat")).split()[1]) for pid in pids) / 1e9
