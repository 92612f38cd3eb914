"""Runs a job with flipped bits on real workers, and plays the coordinator that rolls it back."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Literal

from msgspec.structs import replace

from distroml.model import Checkpoint
from distroml.model.jobs.health import MAX_EVIDENCE_BYTES, Anomaly, Remedy, RunHealth
from distroml.runtime.checkpoint.commit import write_manifest
from distroml.spec import JobSpec
from tests.runtime.training.strategies.harness import BUILTIN
from tests.runtime.worker.agent_stub import AgentStub, StubWorker

MAX_GENERATIONS = 12
TIMEOUT_S = 600.0


@dataclass(frozen=True)
class Flip:
    """In the first tensor of a rank, or of the ranks of a node, whose name contains ``name``."""

    who: int | str
    step: int = 0
    when: Literal["in", "after", "saving", "hashing"] = "after"
    name: str = "weight"
    """Within a step, ``used.`` and a parameter's name is what the model computes with."""
    bit: int = 23
    index: int = 5
    piece: int | None = None
    """In the first tensor of this piece instead."""
    always: bool = False
    """Also in replays, as the job's own code would."""
    chance: float = 0.0
    """In any step, at random."""


@dataclass(frozen=True)
class Death:
    who: int | str
    step: int
    when: Literal["in", "after"] = "in"


@dataclass
class Ran:
    ranks: list[StubWorker]
    """The workers of the last generation."""
    anomalies: list[Anomaly] = field(default_factory=list)
    checkpoints: list[Checkpoint] = field(default_factory=list)
    """All that were ever committed."""

    @property
    def digests(self) -> set[str | None]:
        return {one.outcome and one.outcome.state_digest for one in self.ranks}

    @property
    def remedies(self) -> list[Remedy]:
        return [one.remedy for one in self.anomalies]

    @property
    def blamed(self) -> list[list[int]]:
        return [[suspect.rank for suspect in one.suspects] for one in self.anomalies]


def run(
    agent: AgentStub,
    spec: JobSpec,
    *faults: Flip | Death,
    nodes: Sequence[str] = "",
    shrinks: bool = False,
    spare_node: str = "",
) -> Ran:
    """To its end.

    Args:
        shrinks: the dead are not replaced.
        spare_node: takes the ranks of a faulty node in the next generation; without one they stay.
    """
    run_id, environment = agent.new_run(), agent.env
    directory = agent.directory / f"{run_id}-faults"
    directory.mkdir()
    told = {
        "entrypoint": spec.entrypoint or BUILTIN,
        "directory": str(directory),
        "faults": [asdict(one) for one in faults],
    }
    agent.env = environment | {"FLIPPING": json.dumps(told)}
    spec = replace(spec, entrypoint=f"{__name__.rpartition('.')[0]}.flipping:Adapter")
    seats = [(None, node) for node in nodes or "abcdefgh"[: spec.resources.workers]]
    ran, checkpoint = Ran([]), None
    try:
        for generation in range(1, MAX_GENERATIONS):
            members, places = zip(*seats, strict=True)
            ran.ranks = agent.form(
                spec, run_id, members, generation, checkpoint=checkpoint, nodes=places
            )
            _wait_for_end(agent, ran.ranks, generation, must_abort=spec.backend == "nccl")
            found = _note_anomalies(agent, ran, generation)
            trusted = min(
                (one.trusted_step for one in found if one.remedy is Remedy.ROLL_BACK),
                default=spec.steps,
            )
            checkpoint = _commit(agent, ran, generation, trusted) or checkpoint
            if any(one.outcome for one in ran.ranks):
                return ran
            faulty = {
                suspect.node for one in ran.anomalies if one.is_faulty for suspect in one.suspects
            }
            seats = [
                (None, spare_node)
                if spare_node and node in faulty
                else (one if one.exit_status is None else None, node)
                for one, node in zip(ran.ranks, places, strict=True)
                if one.exit_status is None or not shrinks
            ]
            agent.health = replace(
                agent.health, audits_all=any(node in faulty for _, node in seats)
            )
        raise AssertionError(f"no end: {[one.reason for one in ran.anomalies]}")
    finally:
        agent.env, agent.health = environment, RunHealth()
        for one in agent.workers.values():
            if one.plan.run_id == run_id:
                agent.kill_if_alive(one)


def _wait_for_end(
    agent: AgentStub, ranks: list[StubWorker], generation: int, *, must_abort: bool
) -> None:
    def have_left() -> list[bool]:
        return [
            one.exit_status is not None or generation in (left.generation for left in one.parked)
            for one in ranks
        ]

    agent.pump(lambda: any(have_left()), "a rank to leave", TIMEOUT_S)
    if must_abort and any(one.exit_status is not None and not one.outcome for one in ranks):
        agent.abort([one for one in ranks if one.exit_status is None], generation)
    agent.pump(lambda: all(have_left()) or any(one.failure for one in ranks), "all to leave")
    for one in ranks:
        assert one.failure is None, agent.log(one)


def _note_anomalies(agent: AgentStub, ran: Ran, generation: int) -> list[Anomaly]:
    told = [one for rank in ran.ranks for one in rank.anomalies if one.generation == generation]
    found = list(dict.fromkeys(told))
    ran.anomalies += found
    for one in found:
        assert len(one.evidence) <= MAX_EVIDENCE_BYTES
        if one.remedy is Remedy.ROLL_BACK:
            rollbacks = (*agent.health.rollbacks, one)
            agent.health = replace(agent.health, valid_since=generation + 1, rollbacks=rollbacks)
    return found


def _commit(agent: AgentStub, ran: Ran, generation: int, trusted_step: int) -> Checkpoint | None:
    """Commit all complete checkpoints, as a log would that hears of them first, and return the newest that stays."""
    shards = [one.shards_in.get(generation, {}) for one in ran.ranks]
    new = [
        write_manifest(
            agent.store,
            job_id="job",
            run_id=ran.ranks[0].plan.run_id,
            generation=generation,
            shards=[one[step] for one in shards],
            committed_at=0.0,
        )
        for step in sorted(set(shards[0]).intersection(*shards))
    ]
    ran.checkpoints += new
    return next((one for one in reversed(new) if one.step <= trusted_step), None)
