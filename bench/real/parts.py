"""The parts of ``bench real`` and their targets."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from pathlib import Path

from bench import torchft
from bench.live_job import cluster_at
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.processes import Broken
from bench.real import defaults, link, recoveries, trainers
from bench.real.finetunes import Finetune
from bench.real.scale import FULL, QUICK, Scale
from bench.strategies.workload import in_turn
from bench.table import Aim, Better, Row, compare

IN_PLACE, HUGGINGFACE, TORCHRUN = "--in-place", "framework: huggingface", "torchrun"
SAVE_EVERY = 10
"""The steps between torchrun's saves, near Young's optimum for a kill every two minutes."""
LINK_AIMS = {
    ("data_parallel", "DDP"): 1.0,
    ("elastic", "DDP"): 1.0,
    ("in-place", "DDP"): 1.0,
    ("zero", "DDP"): 1.25,
    ("fsdp", "DDP"): 1.25,
    ("zero", "FSDP2"): 1.0,
    ("fsdp", "FSDP2"): 1.0,
}
"""The target for DistroML's step time, as a multiple of the baseline's."""


class Series:
    """The values of one quantity, for each way to run the program."""

    def __init__(self, say: Say, quantity: str, unit: str, better: Better = "lower") -> None:
        self._say, self._quantity, self._unit, self._better = say, quantity, unit, better
        self._values: dict[str, list[float]] = defaultdict(list)

    def add(self, way: str, value: float) -> None:
        self._values[way].append(value)
        self._say(f"{way}: {self._quantity}: {value:.2f} {self._unit}")

    def row(self, way: str, peer: str, at_most: float | None = None) -> Row:
        """Return a row that compares ``way`` with a baseline. The target is ``at_most`` times the baseline's value."""
        aim = None if at_most is None else Aim("ratio", ">=", round(1 / at_most, 3))
        ours, baseline, what = self._values[way], self._values[peer], f"{way}: {self._quantity}"
        return compare(
            what, self._unit, self._better, ours=ours, peer_name=peer, peer=baseline, aim=aim
        )


async def kill(bench: Bench[Scale]) -> list[Row]:
    """Measure step time, memory and the cost of a kill without a rehearsal. Nothing is saved, so torchrun pays only its cold start."""
    step = Series(bench.say, "a calm step", "s")
    memory = Series(bench.say, "peak memory before the kill", "GiB")
    lost = Series(bench.say, "time lost to a kill, beyond the step", "s")
    async with cluster_at(bench.directory) as cluster:
        finetune = Finetune(cluster, bench.directory, bench.scale.layers)
        ways = {
            IN_PLACE: finetune.in_place,
            TORCHRUN: finetune.torchrun,
            HUGGINGFACE: finetune.huggingface,
        }
        for number in range(bench.scale.rounds):
            for way in in_turn(list(ways), number):
                async with ways[way]() as run:
                    step.add(way, step_s := await run.step_s(bench.scale.steps))
                    memory.add(way, run.peak_gib)
                    lost.add(way, await run.kill_to_step_s(must_be_new=way != TORCHRUN) - step_s)
    return [
        lost.row(IN_PLACE, TORCHRUN),
        lost.row(HUGGINGFACE, TORCHRUN, 1 / 10),
        memory.row(IN_PLACE, TORCHRUN, 1.4),
        memory.row(HUGGINGFACE, TORCHRUN),
        step.row(IN_PLACE, TORCHRUN, 1.03),
        step.row(HUGGINGFACE, TORCHRUN, 1.03),
    ]


async def goodput(bench: Bench[Scale]) -> list[Row]:
    """Count new steps under kills. Each round is one more kill in the same run."""
    scale = bench.scale
    rate = Series(
        bench.say, f"new steps, with a kill every {scale.kill_every_s:g} s", "1/min", "higher"
    )
    async with cluster_at(bench.directory) as cluster:
        finetune = Finetune(cluster, bench.directory, scale.layers)
        ours = {IN_PLACE: finetune.in_place, HUGGINGFACE: finetune.huggingface}
        peers = {TORCHRUN: partial(finetune.torchrun, SAVE_EVERY)}
        if torchft.installed():
            peers[torchft.version()] = partial(finetune.torchft)
        else:
            bench.say(torchft.HOW_TO_GET)
        for way, start in (ours | peers).items():
            async with start() as run:
                for _ in range(scale.rounds):
                    rate.add(way, await run.goodput(scale.kill_every_s, SAVE_EVERY))
    return [rate.row(way, peer) for way in ours for peer in peers]


async def like_trainer(task: str, model: str, peer: str, bench: Bench[Scale]) -> list[Row]:
    """Compare step times with a library's trainer. Fail if the losses differ or a kill changes the result."""
    scale, step = bench.scale, Series(bench.say, f"a step of {model}", "s")
    async with cluster_at(bench.directory) as cluster:
        workload = trainers.Workload(cluster, bench.directory, task, scale.layers, scale.steps)
        ways = {HUGGINGFACE: partial(workload.as_job), peer: partial(workload.by_trainer)}
        for number in range(scale.rounds):
            outcomes = {way: await ways[way]() for way in in_turn(list(ways), number)}
            for way, outcome in outcomes.items():
                step.add(way, outcome.step_s)
            difference = trainers.loss_difference(outcomes[HUGGINGFACE], outcomes[peer])
        if (await workload.as_job(kills=True)).digest != outcomes[HUGGINGFACE].digest:
            raise Broken(f"a kill changed the result of {model}")
    bench.say(f"{model}: losses differ by {difference:.1e} at most; a kill changed no bit")
    return [step.row(HUGGINGFACE, peer, 1.0)]


async def slow_link(bench: Bench[Scale]) -> list[Row]:
    """Compare step times on a slow link with plain DDP and FSDP2 scripts on the same nodes."""
    width, steps = bench.scale.link_width, bench.scale.link_steps
    size = f"{link.LAYERS * width**2 / 1e6:.0f} M parameters at {link.RATE_KBIT // 1000} Mbit/s"
    step = Series(bench.say, f"a step of {size}", "s")
    ways = list(dict.fromkeys(way for pair in LINK_AIMS for way in pair))
    async with link.linked_cluster(bench.directory) as cluster:
        for number in range(bench.scale.rounds):
            for way in in_turn(ways, number):
                folder = bench.directory / f"{way}-{number}"
                step.add(way, await link.step_s(cluster, folder, way, width, steps))
    return [step.row(way, peer, at_most) for (way, peer), at_most in LINK_AIMS.items()]


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "ddp-defaults": partial(defaults.random_kills, recoveries.DDP),
    "fsdp2-defaults": partial(defaults.random_kills, recoveries.FSDP2),
    "trainer-defaults": partial(defaults.random_kills, recoveries.TRAINER),
    "trainer": partial(recoveries.killed_rank, recoveries.TRAINER),
    "ddp": partial(recoveries.killed_rank, recoveries.DDP),
    "fsdp2": partial(recoveries.killed_rank, recoveries.FSDP2),
    "trainer-compiled": partial(recoveries.killed_rank, recoveries.TRAINER.compiled()),
    "ddp-compiled": partial(recoveries.killed_rank, recoveries.DDP.compiled()),
    "fsdp2-compiled": partial(recoveries.killed_rank, recoveries.FSDP2.compiled()),
    "host": recoveries.lost_host,
    "move": recoveries.planned_move,
    "slowdown": recoveries.slowdown,
    "kill": kill,
    "goodput": goodput,
    "sft": partial(like_trainer, "causal_lm", "SmolLM2", "SFTTrainer"),
    "classifier": partial(like_trainer, "classification", "DistilBERT", "Trainer"),
    "link": slow_link,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts or those named, and return their rows and a line for each that failed."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds", "kills")
    return await run_parts(PARTS, only, scale, directory, say)
