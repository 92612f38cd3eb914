"""Measures how soon a node that flips a bit in one step of ten is blamed, and whether the result stays exact."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from bench.health.workload import Scale, job_of, nodes_at
from bench.parts import Bench
from bench.processes import Broken
from bench.strategies.workload import completed
from bench.table import Aim, Row, alone
from distroml.client import AsyncClient
from distroml.model.jobs.incidents import HOST_FAULTS
from distroml.spec.health import AUDIT_EVERY_N_STEPS

NODES, WORKERS = 4, 3
ONE_IN = 10
FIRST_STEP = 30
NAMED_WITHIN_STEPS = 200
STEPS = 300
OFTEN = 3
"""The longest audit interval that detects flipped activations in time with a probability of 99.9%."""
FLIPS, FAULTY, STRUCK = "flips.json", "faulty", "struck"
"""The names of the files with the ``Flips``, a symlink to the faulty node's name, and the affected steps."""


class Flips(Struct, frozen=True):
    """The pattern of bit flips on the faulty node."""

    of: Literal["weights", "activations"]
    is_periodic: bool
    """Whether to flip in every tenth step, rather than in each pass with a probability of 0.1."""

    @property
    def audit_every(self) -> int:
        return AUDIT_EVERY_N_STEPS if self.of == "weights" else OFTEN

    def __str__(self) -> str:
        return f"{self.of}, {'periodically' if self.is_periodic else 'at random'}"


CASES = (
    Flips("weights", is_periodic=False),
    Flips("weights", is_periodic=True),
    Flips("activations", is_periodic=False),
    Flips("activations", is_periodic=True),
)


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Run each flip pattern, and compare its result with the undisturbed run of the same seed."""
    named: dict[Flips, list[float]] = {flips: [] for flips in CASES}
    wrong = 0
    async with nodes_at(bench.directory / "nodes", NODES) as client:
        for seed in range(bench.scale.flip_rounds):
            reference = await completed(client, job_of(WORKERS, STEPS, seed=seed))
            for number, flips in enumerate(CASES):
                bench.say(f"flipped {flips}")
                directory = bench.directory / f"{seed}-{number}"
                steps, digest = await _struck(client, directory, flips, seed)
                named[flips].append(steps)
                wrong += digest != reference["result"]["state_digest"]
    rows = [
        alone(
            f"{flips}: first flip to incident, worst",
            [max(steps)],
            unit="steps",
            aim=Aim("ours", "<=", NAMED_WITHIN_STEPS),
            note=f"{flips}: one step in {flips.audit_every} is audited; the rounds took {steps} steps",
        )
        for flips, steps in named.items()
    ]
    quantity = (
        f"of these {len(CASES) * bench.scale.flip_rounds} runs, with other bits than the calm one"
    )
    return [*rows, alone(quantity, [wrong], unit="runs", aim=Aim("ours", "<=", 0))]


def _prepare(directory: Path, flips: Flips) -> None:
    directory.mkdir()
    (directory / FLIPS).write_bytes(msgspec.json.encode(flips))


async def _struck(client: AsyncClient, directory: Path, flips: Flips, seed: int) -> tuple[int, str]:
    """Run a job with a faulty node. Return the steps from the first flip to its incident, and the result digest.

    Raises:
        Broken: no incident names the node, or one names another.
    """
    _prepare(directory, flips)
    spec = job_of(
        WORKERS,
        STEPS,
        seed=seed,
        entrypoint="bench.health.adapter:Flipping",
        model_options={"directory": str(directory)},
        health={"audit_every_n_steps": flips.audit_every},
    )
    job = await completed(client, spec)
    faulty = os.readlink(directory / FAULTY)
    await client.drain(faulty, undo=True)
    incidents = (await client.incidents(job["job_id"]))["incidents"]
    blaming = [
        incident["cause"] for incident in incidents if incident["cause"]["kind"] in HOST_FAULTS
    ]
    blaming = [cause for cause in blaming if cause["node"]]
    if {cause["node"] for cause in blaming} != {faulty}:
        reasons = [incident["reason"] for incident in incidents]
        raise Broken(f"node {faulty} flipped {flips}, and the incidents are {reasons}")
    first = int((directory / STRUCK).read_text().split()[0])
    return max(0, (blaming[0]["step"] or 0) - first) + 1, str(job["result"]["state_digest"])
