"""Counts, on real workers, how often the host waits for the stand-in in each step, and the device's peak memory.

counts = counted(gpu_agent, job("fsdp", 2, resources={"gpus_per_worker": 1}))
assert counts.most_waits <= 4, counts.callers

In a worker, ``Adapter`` stands in for the job's entrypoint.
"""

from __future__ import annotations

import json
import os
import pkgutil
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from distroml.spec import JobSpec
    from tests.runtime.worker.agent_stub import AgentStub

VARIABLE = "STANDIN_COUNTING"
WARM_UP_STEPS = 2
"""The number of initial steps that are not counted: they allocate buffers and agree on what later steps rely on."""
NO_WAITS = (
    "nccl.py:_late_exchange (poll)",
    "nccl.py:_make_room (poll)",
    "sync.py:_seconds_between (poll)",
)
"""Event queries that are left out of the counts because they delay no step.

The stand-in counts every query of an event as a wait. These three are the poll of the thread that watches NCCL, the
check of the oldest exchange (an actual wait for it is counted), and torch's check that timed events have ended, which
follows the wait for them.
"""


@dataclass
class Counts:
    """The waits, memory and traffic of all ranks. A step includes any checkpoint or evaluation that follows it."""

    steps: list[Counter[str]]
    """The waits of each step after the warm-up, by caller."""
    peak_bytes: int
    sent_to: list[list[int]]
    """Bytes that each rank of the last generation sent to each other one in its last counted step."""
    digest: str

    @property
    def callers(self) -> Counter[str]:
        """The waits by caller, in the step with the most waits."""
        return max(self.steps, key=Counter.total)

    @property
    def most_waits(self) -> int:
        return self.callers.total()


def counted(agent: AgentStub, spec: JobSpec, *events: Any, **options: Any) -> Counts:
    """Run the job with ``play``, passing on the further arguments, and return its waits, memory and traffic."""
    from tests.runtime.training.strategies.harness import BUILTIN, play

    environment = agent.env
    with tempfile.TemporaryDirectory() as directory:
        told = {"entrypoint": spec.entrypoint or BUILTIN, "directory": directory}
        agent.env = environment | {VARIABLE: json.dumps(told)}
        try:
            spec = msgspec.structs.replace(spec, entrypoint=f"{__name__}:Adapter")
            digest = play(agent, spec, *events, **options).digest
        finally:
            agent.env = environment
        lines = [
            line for file in Path(directory).iterdir() for line in file.read_text().splitlines()
        ]
    steps = sorted(map(json.loads, lines), key=lambda one: (one["generation"], one["step"]))
    sent_to = {one["rank"]: one["sent_to"] for one in steps}
    return Counts(
        [Counter(one["waits"]) for one in steps],
        max(one["peak_bytes"] for one in steps),
        [sent_to[rank] for rank in range(len(steps[-1]["sent_to"]))],
        digest,
    )


def _count_steps(directory: Path) -> None:
    import torch

    from distroml.runtime.training.step.dist import Dist

    begin_step, begun, sent_before = Dist.begin_step, Counter[int](), []

    def counting(dist: Dist, state: Any, *arguments: Any, **options: Any) -> Any:
        group = dist._group
        if begun[group.generation] > WARM_UP_STEPS:
            step = {
                "generation": group.generation,
                "step": state.step,
                "rank": group.rank,
                "waits": {
                    why: n for why, n in dict(torch.standin.waits).items() if why not in NO_WAITS
                },
                "peak_bytes": torch.accelerator.max_memory_allocated(),
                "sent_to": [
                    now - then for now, then in zip(group.sent_to, sent_before, strict=True)
                ],
            }
            with open(directory / str(os.getpid()), "a") as file:
                print(json.dumps(step), file=file)
        begun[group.generation] += 1
        sent_before[:] = group.sent_to
        torch.standin.count_waits()
        torch.accelerator.reset_peak_memory_stats()
        return begin_step(dist, state, *arguments, **options)

    Dist.begin_step = counting


if VARIABLE in os.environ:
    _told = json.loads(os.environ[VARIABLE])
    _count_steps(Path(_told["directory"]))
    Adapter = pkgutil.resolve_name(_told["entrypoint"])
