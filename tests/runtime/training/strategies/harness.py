"""Runs a job on real workers, undisturbed or with kills and resizes at exact steps.

spec = job("zero", workers=4)
played = play(agent, spec, Kill(1, step=3), Kill("b", step=6), nodes="aabb")
assert played.digest == undisturbed(agent, spec).digest
assert played.steps_lost == [0, 0]
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from distroml.model import Checkpoint, Generation
from distroml.model.reports import ShardFact, WorkerOutcome
from distroml.runtime.checkpoint.commit import write_manifest
from distroml.runtime.coordinator.scheduling.owners import ownership
from distroml.runtime.coordinator.scheduling.placement import Placement
from distroml.spec import JobSpec, convert_spec
from tests.builders import members
from tests.runtime.worker.agent_stub import AgentStub, StubWorker

ALL: Final = "*"
BUILTIN: Final = "distroml.runtime.training.adapter.builtin.adapter:BuiltinAdapter"
POLL_S: Final = 0.02


def job(strategy: str = "data_parallel", workers: int = 4, **fields: Any) -> JobSpec:
    """A tiny job of 12 steps that saves each fifth. ``fields`` are as in a file; sections are merged."""
    document: dict[str, Any] = {
        "steps": 12,
        "distributed": {"strategy": strategy},
        "resources": {"workers": workers},
        "hyperparameters": {"batch_size": 32},
        "checkpointing": {"every_n_steps": 5},
    }
    if not fields.keys() & {"model", "dataset", "entrypoint"}:
        document["model_options"] = {"hidden": 16, "layers": 4}
        document["dataset_options"] = {"samples": 256, "features": 8, "classes": 4}
    for name, value in fields.items():
        document[name] = document.get(name, {}) | value if isinstance(value, dict) else value
    return convert_spec(document)


@dataclass(frozen=True)
class Kill:
    """SIGKILL once ``step`` steps are done, to a rank, to several, to those of a node, or to ``ALL``."""

    who: int | tuple[int, ...] | str
    step: int
    exchange: int = 0
    """0: before the next step. n: the first victim dies in its n-th collective from then on, the others just after it."""
    replace: bool = True
    """False: the survivors go on alone."""
    bereft: bool = False
    """Whether survivors must build their model anew, in further generations. Only for the last event."""

    def victims(self, nodes: Sequence[str]) -> list[int]:
        if isinstance(self.who, str):
            return [rank for rank, node in enumerate(nodes) if self.who in (ALL, node)]
        return [self.who] if isinstance(self.who, int) else list(self.who)

    def held(self, nodes: Sequence[str]) -> list[int]:
        return self.victims(nodes)[: 1 if self.exchange else None]

    def seats(self, nodes: Sequence[str]) -> list[int | str]:
        victims = self.victims(nodes)
        return [
            node if rank in victims else rank
            for rank, node in enumerate(nodes)
            if self.replace or rank not in victims
        ]


@dataclass(frozen=True)
class Resize:
    """A planned change soon after ``step``; leave it three steps or more before the next event and the end."""

    to: tuple[int | str, ...]
    """For each new rank: the rank that it was, or the node of a new process."""
    step: int

    def held(self, nodes: Sequence[str]) -> list[int]:
        return list(range(len(nodes)))

    def seats(self, nodes: Sequence[str]) -> list[int | str]:
        return list(self.to)


@dataclass
class Played:
    """How a run went. ``sources`` and ``steps_lost`` have an entry for each event."""

    ranks: list[StubWorker] = field(default_factory=list)
    """The workers of the last generation."""
    sources: list[str] = field(default_factory=list)
    steps_lost: list[int] = field(default_factory=list)
    checkpoint: Checkpoint | None = None
    """The newest one."""

    @property
    def outcome(self) -> WorkerOutcome:
        assert self.ranks[0].outcome is not None
        return self.ranks[0].outcome

    @property
    def digest(self) -> str:
        return self.outcome.state_digest


class RankFailed(AssertionError):
    """A rank ended with an error, which the text has."""


def play(
    agent: AgentStub,
    spec: JobSpec,
    *events: Kill | Resize,
    nodes: Sequence[str] = "",
    checkpoint: Checkpoint | None = None,
    owners: tuple[int, ...] = (),
    has_tripwire: bool = True,
) -> Played:
    """Run a job to its end; each event ends one generation.

    Args:
        nodes: the node of each first rank, such as "aabb"; by default each worker has its own.
        checkpoint: to begin with.
        owners: the table of the first generation; later ones are the coordinator's.
        has_tripwire: False keeps the job's own entrypoint, which allows no events.
    """
    placements = [list(nodes or "abcdefghijklmnop"[: spec.resources.workers])]
    for event in events:
        before = placements[-1]
        placements.append([before[s] if isinstance(s, int) else s for s in event.seats(before)])
    run, environment = _Run(agent, spec, checkpoint, has_tripwire), agent.env
    agent.env = environment | {"TRIPWIRE": run.wires(events, placements)}
    try:
        run.form(placements[0], placements[0], owners=owners)
        for event, before, after in zip(events, placements, placements[1:], strict=False):
            run.undergo(event, before, after)
        return run.finish()
    finally:
        agent.env = environment
        run.end_processes()


_undisturbed: dict[tuple[AgentStub, bytes], Played] = {}


def undisturbed(agent: AgentStub, spec: JobSpec) -> Played:
    """``play`` without events, once for each specification."""
    key = (agent, msgspec.json.encode(spec))
    if key not in _undisturbed:
        _undisturbed[key] = play(agent, spec)
    return _undisturbed[key]


class _Run:
    """Plays the coordinator of one run."""

    def __init__(
        self, agent: AgentStub, spec: JobSpec, checkpoint: Checkpoint | None, has_tripwire: bool
    ) -> None:
        self._agent, self._entrypoint = agent, spec.entrypoint or BUILTIN
        self._spec = (
            msgspec.structs.replace(spec, entrypoint="tripwire:Adapter") if has_tripwire else spec
        )
        self._id, self._generation = agent.new_run(), 0
        self._played = Played(checkpoint=checkpoint)
        self._resume_step = checkpoint.step if checkpoint else 0
        self._before: Generation | None = None
        self._directory = agent.directory / f"{self._id}-wires"
        self._directory.mkdir()

    def wires(self, events: Sequence[Kill | Resize], placements: list[list[str]]) -> str:
        wires = {
            number + 1: {
                "ranks": event.held(placements[number]),
                "step": event.step,
                "exchange": event.exchange if isinstance(event, Kill) else 0,
            }
            for number, event in enumerate(events)
        }
        told = {"entrypoint": self._entrypoint, "directory": str(self._directory), "wires": wires}
        return json.dumps(told)

    def form(
        self,
        seats: Sequence[int | str],
        nodes: list[str],
        *,
        planned: bool = False,
        owners: tuple[int, ...] = (),
    ) -> None:
        played = self._played
        self._generation += 1
        self._before = self._next(seats, nodes, owners)
        played.ranks = self._agent.form(
            self._spec,
            self._id,
            [played.ranks[seat] if isinstance(seat, int) else None for seat in seats],
            self._generation,
            checkpoint=played.checkpoint,
            at_boundary=planned,
            nodes=nodes,
            owners=self._before.owners,
        )

    def _next(
        self, seats: Sequence[int | str], nodes: list[str], owners: tuple[int, ...]
    ) -> Generation:
        former = {rank: seat for rank, seat in enumerate(seats) if isinstance(seat, int)}
        joining = tuple(rank for rank in range(len(seats)) if rank not in former)
        placement = Placement(members(*nodes), joining, renumbered=tuple(former.items()))
        owned = ownership(self._spec, self._before, placement, planned=True)  # keeps the numbers
        return Generation(
            number=self._generation,
            members=placement.members,
            formed_at=0.0,
            reason="",
            owners=owners or owned.owners,
            homes=owned.homes,
        )

    def undergo(self, event: Kill | Resize, before: list[str], after: list[str]) -> None:
        if isinstance(event, Kill):
            self._kill(event, before)
        else:
            self._wait_held(event.held(before))
        self.form(event.seats(before), after, planned=isinstance(event, Resize))
        (self._directory / f"released-{self._generation - 1}").touch()
        while isinstance(event, Kill) and event.bereft and self._is_given_up():
            self.form(range(len(after)), after)
        self._wait(lambda: bool(self._restored()), "the ranks to have their state")
        source, self._resume_step = self._restored()[0]
        self._played.sources.append(source)
        self._played.steps_lost.append(max(0, event.step - self._resume_step))

    def finish(self) -> Played:
        ranks = self._played.ranks
        self._wait(lambda: all(one.exit_status is not None for one in ranks), "the run to end")
        digests = [one.outcome and one.outcome.state_digest for one in ranks]
        assert digests == [self._played.digest] * len(ranks)
        self._commit()
        return self._played

    def end_processes(self) -> None:
        own = [one for one in self._agent.workers.values() if one.plan.run_id == self._id]
        self._agent.pump(lambda: all(one.pid for one in own), "all to be forked")
        for worker in own:
            self._agent.kill_if_alive(worker)

    def _kill(self, event: Kill, nodes: list[str]) -> None:
        ranks, every = self._played.ranks, self._spec.checkpointing.every_n_steps
        victims = [ranks[rank] for rank in event.victims(nodes)]
        if event.exchange:
            self._wait(lambda: victims[0].exit_status is not None, "the victim's end")
            assert victims[0].outcome is None, "the run had fewer collectives left than that"
        else:
            self._wait_held(event.held(nodes))
            # Later ones are put off while the disk is busy; the first one of a run is certain.
            if (
                self._spec.saves
                and self._generation == 1
                and self._resume_step + every < event.step
            ):
                self._wait(lambda: bool(self._saved()), "a checkpoint")
        self._agent.kill(*(one for one in victims if one.exit_status is None))
        self._agent.wait_exit(victims)
        # Unless they notice by themselves, they could be called away from a step that the victims have finished.
        survivors = [one for one in ranks if one.exit_status is None]
        if self._spec.backend == "nccl":  # within which nobody notices
            self._agent.abort(survivors, self._generation)
        self._wait(
            lambda: all(self._generation in (p.generation for p in s.parked) for s in survivors),
            "the survivors to notice",
        )
        self._commit()

    def _is_given_up(self) -> bool:
        ranks = self._played.ranks

        def left() -> list[bool]:
            return [self._generation in (p.generation for p in one.parked) for one in ranks]

        self._wait(lambda: any(left()) or len(self._restored()) == len(ranks), "ranks to settle")
        if any(left()) and self._spec.backend == "nccl":
            self._agent.abort(ranks, self._generation)
        self._wait(lambda: all(left()) or len(self._restored()) == len(ranks), "ranks to settle")
        return all(left())

    def _restored(self) -> list[tuple[str, int]]:
        marks = (one.marks.get(self._generation) for one in self._played.ranks)
        return [(m.source, m.resume_step) for m in marks if m and m.resume_step is not None]

    def _saved(self) -> list[ShardFact]:
        """The shards of the newest step that all ranks of this generation have saved."""
        own = [one.shards_in.get(self._generation, {}) for one in self._played.ranks]
        steps = set(own[0]).intersection(*own)
        return [one[max(steps)] for one in own] if steps else []

    def _commit(self) -> None:
        if shards := self._saved():
            self._played.checkpoint = write_manifest(
                self._agent.store,
                job_id=self._agent.job_id,
                run_id=self._id,
                generation=self._generation,
                shards=shards,
                committed_at=0.0,
            )

    def _wait_held(self, ranks: list[int]) -> None:
        files = [self._directory / f"held-{self._generation}-{rank}" for rank in ranks]
        self._wait(lambda: all(file.exists() for file in files), f"ranks {ranks} at their step")

    def _wait(self, until: Callable[[], bool], awaited: str) -> None:
        ranks = self._played.ranks
        self._agent.pump(
            lambda: until() or any(one.failure for one in ranks), awaited, poll_s=POLL_S
        )
        for one in ranks:
            if one.failure:
                raise RankFailed(f"rank {one.rank}: {one.failure}\n{self._agent.log(one)}")
