"""The parts of ``bench memory``: one per strategy, and a comparison with FSDP2."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct

from bench.memory.formulas import ONE_COPY, SIDES, WORKERS, Side
from bench.memory.gauge import Reading, collect
from bench.ours import RUN_TIMEOUT_S
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.players import playing
from bench.processes import Broken
from bench.strategies.workload import Gpt, cluster_of, completed
from bench.table import Aim, Row, alone, compare
from distroml.client import AsyncClient
from distroml.spec import JobSpec


class Scale(Struct, frozen=True):
    """The sizes and repetitions of this benchmark."""

    model: Gpt
    """The model, with a short context because the formulas exclude activations.

    Its first step creates the optimizer state, and so does not count as steady.
    """
    rounds: int


class Found(NamedTuple):
    """The peak memory of any rank in each scenario, in MiB."""

    steady: float
    peak: float
    lasting: float
    saving: float
    resumed: float


OPTIONS = frozenset({"rounds"})
FULL = Scale(Gpt(1024, 8, steps=3, context=8), rounds=2)
QUICK = Scale(Gpt(384, 4, steps=3, context=8), rounds=1)
KILLS = 2
STEPS_AFTER = 3
"""The number of steps after the last kill at which lasting memory use is measured."""
MIB = 2**20
WEIGHT_BYTES = 4
TOLERANCE = 1.15
CHECKPOINT_LIMIT = 1.25


async def measure(name: str, bench: Bench[Scale]) -> list[Row]:
    """Compare one strategy's memory use with its formula."""
    model = bench.scale.model
    async with cluster_of(bench.directory / "ours", nodes=1, slots=WORKERS) as client:
        results = [await _three_jobs(name, bench, client) for _ in range(bench.scale.rounds)]
    formula = _formula_mib(SIDES[name], model)
    beside = partial(_beside_formula, formula)
    note = f"the formula gives {formula:.0f} MiB for {model}"
    return [
        beside(f"{name}: steady", [result.steady for result in results], note),
        beside(
            f"{name}: peak of start and {KILLS} recoveries", [result.peak for result in results]
        ),
        beside(f"{name}: after them", [result.lasting for result in results]),
        beside(f"{name}: start from a checkpoint", [result.resumed for result in results]),
        alone(
            f"{name}: after recoveries",
            [result.lasting / result.steady for result in results],
            unit="x steady",
        ),
        alone(
            f"{name}: with checkpoints",
            [result.saving / result.steady for result in results],
            unit="x steady",
            aim=Aim("ours", "<=", CHECKPOINT_LIMIT),
        ),
    ]


async def _three_jobs(name: str, bench: Bench[Scale], client: AsyncClient) -> Found:
    """Measure a job that loses workers, one that saves as often as possible, and one that resumes from its save."""
    steps, directory = bench.scale.model.steps, bench.directory
    spec, last = partial(_spec, bench, SIDES[name]), steps + KILLS - 1 + STEPS_AFTER
    bench.say(f"{name}: recoveries")
    for step in range(steps, steps + KILLS):
        (directory / f"{step}.kill").touch()
    job = await completed(client, spec(steps=last))
    if job["restarts"] != KILLS:
        raise Broken(f"{name} had {job['restarts']} restarts for {KILLS} kills")
    killed = collect(directory)
    bench.say(f"{name}: checkpoints")
    job = await completed(client, spec(checkpointing={"every_n_steps": 1, "keep_last": 1}))
    saving = collect(directory)
    await completed(client, spec(steps=steps + 1, init_from={"job": job["job_id"]}))
    return Found(
        steady=_most_mib(killed, range(2, steps + 1)),
        peak=_most_mib(killed),
        lasting=_most_mib(killed, [last]),
        saving=_most_mib(saving),
        resumed=_most_mib(collect(directory)),
    )


async def beside_torch(bench: Bench[Scale]) -> list[Row]:
    """Compare ``fsdp`` with FSDP2, using a single copy of the state as FSDP2 does."""
    model, directory = bench.scale.model, bench.directory
    spec, steady = _spec(bench, ONE_COPY), range(2, model.steps + 1)
    arguments = {"spec_json": msgspec.json.encode(spec).decode(), "directory": str(directory)}
    ours, baseline = [], []
    async with (
        playing("strategies.torch_process", [], directory / "torch.log") as peer,
        cluster_of(directory / "ours", nodes=1, slots=WORKERS) as client,
    ):
        for _ in range(bench.scale.rounds):
            bench.say("fsdp with one copy, and FSDP2")
            await completed(client, spec)
            ours.append(_most_mib(collect(directory), steady))
            await peer.ask("train", RUN_TIMEOUT_S, side="FSDP2", gauged=True, **arguments)
            baseline.append(_most_mib(collect(directory), steady))
    quantity = "fsdp, 1 copy: steady"
    return [
        _beside_formula(_formula_mib(ONE_COPY, model), quantity, ours),
        compare(quantity, "MiB", "lower", ours=ours, peer_name="FSDP2", peer=baseline),
    ]


PARTS: dict[str, Part[Scale]] = {name: partial(measure, name) for name in SIDES}
PARTS["torch"] = beside_torch


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)


def _spec(bench: Bench[Scale], side: Side, **fields: Any) -> JobSpec:
    return bench.scale.model.spec(
        "Gauged", bench.directory, WORKERS, distributed=side.distributed, **fields
    )


def _formula_mib(side: Side, model: Gpt) -> float:
    parameters = side.models * model.parameters + side.layers * model.block_parameters
    return WEIGHT_BYTES * parameters / MIB


def _most_mib(readings: list[Reading], steps: Collection[int] | None = None) -> float:
    """Return the peak memory of any rank in MiB, in the given steps or by default in all."""
    return (
        max(reading.peak_bytes for reading in readings if steps is None or reading.step in steps)
        / MIB
    )


def _beside_formula(formula_mib: float, quantity: str, mib: list[float], note: str = "") -> Row:
    ratios, aim = [value / formula_mib for value in mib], Aim("ours", "<=", TOLERANCE)
    return alone(quantity, ratios, unit="x formula", aim=aim, note=note)
