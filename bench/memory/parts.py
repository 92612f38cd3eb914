"""One part for each strategy, and one beside torch."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from bench.memory.formulas import ONE_COPY, SIDES, WORKERS, Side
from bench.memory.gauge import Reading, collect
from bench.ours import RUN_TIMEOUT_S
from bench.parts import Bench, Part, Say, run_parts
from bench.players import playing
from bench.processes import Broken
from bench.strategies.workload import Gpt, cluster_of, completed
from bench.table import Aim, Row, alone, compare
from distroml.spec import JobSpec

FULL = Gpt(1024, 8, steps=3, context=8)
"""With few tokens, since the formulas leave out activations. The first step is not steady: it makes the optimizer's state."""
QUICK = Gpt(384, 4, steps=3, context=8)
KILLS = 2
STEPS_AFTER = 3
"""From the step of the last kill to the one that shows what lasts."""
MIB = 2**20
WEIGHT_BYTES = 4
TOLERANCE = 1.15
CHECKPOINT_LIMIT = 1.25
LASTING_LIMIT = 1.05
"""The heap's holes differ by a few percent from one process to the next."""


async def measure(name: str, bench: Bench[Gpt]) -> list[Row]:
    """Three jobs: one that loses workers, one that saves in each step, and one that goes on from that."""
    model, side, directory = bench.scale, SIDES[name], bench.directory
    kill_steps = range(model.steps, model.steps + KILLS)
    last = kill_steps[-1] + STEPS_AFTER
    spec = partial(_spec, bench, side)
    async with cluster_of(directory / "ours", nodes=1, slots=WORKERS) as client:
        bench.say(f"{name}: recoveries")
        for step in kill_steps:
            (directory / f"{step}.kill").touch()
        job = await completed(client, spec(steps=last))
        if job["restarts"] != KILLS:
            raise Broken(f"{name} had {job['restarts']} restarts for {KILLS} kills")
        killed = collect(directory)
        bench.say(f"{name}: checkpoints")
        job = await completed(client, spec(checkpointing={"every_n_steps": 1, "keep_last": 1}))
        saving = collect(directory)
        await completed(client, spec(steps=model.steps + 1, init_from={"job": job["job_id"]}))
        resumed = collect(directory)
    steady = _most_mib(killed, range(2, model.steps + 1))
    formula = _formula_mib(side, model)
    beside = partial(_beside_formula, formula)
    with_checkpoints, lasting = _most_mib(saving), _most_mib(killed, [last])
    return [
        beside(f"{name}: steady", steady, f"the formula gives {formula:.0f} MiB for {model}"),
        beside(f"{name}: peak of start and {KILLS} recoveries", _most_mib(killed)),
        beside(f"{name}: after them", lasting),
        beside(f"{name}: start from a checkpoint", _most_mib(resumed)),
        _beside_steady(f"{name}: after recoveries", lasting / steady, LASTING_LIMIT),
        _beside_steady(f"{name}: with checkpoints", with_checkpoints / steady, CHECKPOINT_LIMIT),
    ]


async def beside_torch(bench: Bench[Gpt]) -> list[Row]:
    """With one copy, which is all that FSDP2 has."""
    model, directory = bench.scale, bench.directory
    spec, steady = _spec(bench, ONE_COPY), range(2, model.steps + 1)
    bench.say("fsdp with one copy")
    async with cluster_of(directory / "ours", nodes=1, slots=WORKERS) as client:
        await completed(client, spec)
    ours = _most_mib(collect(directory), steady)
    bench.say("FSDP2")
    async with playing("strategies.torch_process", [], directory / "torch.log") as peer:
        told = msgspec.json.encode(spec).decode()
        await peer.ask(
            "train",
            RUN_TIMEOUT_S,
            side="FSDP2",
            spec_json=told,
            directory=str(directory),
            gauged=True,
        )
    theirs = _most_mib(collect(directory), steady)
    quantity = "fsdp, 1 copy: steady"
    return [
        _beside_formula(_formula_mib(ONE_COPY, model), quantity, ours),
        compare(quantity, "MiB", "lower", ours=[ours], peer_name="FSDP2", peer=[theirs]),
    ]


PARTS: dict[str, Part[Gpt]] = {name: partial(measure, name) for name in SIDES}
PARTS["torch"] = beside_torch


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = ()
) -> tuple[list[Row], list[str]]:
    """All parts, or those named: rows, and one line for each part that failed."""
    return await run_parts(PARTS, only, QUICK if quick else FULL, directory, say)


def _spec(bench: Bench[Gpt], side: Side, **fields: Any) -> JobSpec:
    return bench.scale.spec(
        "Gauged", bench.directory, WORKERS, distributed=side.distributed, **fields
    )


def _formula_mib(side: Side, model: Gpt) -> float:
    parameters = side.models * model.parameters + side.layers * model.block_parameters
    return WEIGHT_BYTES * parameters / MIB


def _most_mib(readings: list[Reading], steps: Collection[int] | None = None) -> float:
    """Of any rank in these steps; None: in all."""
    return max(one.peak_bytes for one in readings if steps is None or one.step in steps) / MIB


def _beside_formula(formula_mib: float, quantity: str, mib: float, note: str = "") -> Row:
    aim = Aim("ours", "<=", TOLERANCE)
    return alone(quantity, [mib / formula_mib], unit="x formula", aim=aim, note=note)


def _beside_steady(quantity: str, ratio: float, limit: float) -> Row:
    return alone(quantity, [ratio], unit="x steady", aim=Aim("ours", "<=", limit))
