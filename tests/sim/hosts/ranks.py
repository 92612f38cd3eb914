"""A stand-in for one host's agent and ranks. They report what a marked loop reports, and fail when the run says so."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from distroml.model import ASSIGNED, Job
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.replicas import (
    Comparisons,
    Look,
    Rate,
    Replica,
    Rounding,
    Route,
    Series,
)
from distroml.model.jobs.evidence.warnings import Numerics, Pace
from distroml.model.layout.script_facts import (
    Handover,
    Readiness,
    Recovery,
    Resizing,
    ScriptFact,
    SpareFact,
)
from distroml.model.layout.script_plan import Plan, Restore
from distroml.model.reports import Marks, ProgramEnd, Standby, WorkerFact, WorkerPhase
from distroml.runtime.control.protocol import rendezvous_prefix
from distroml.runtime.script.worker.processes.addresses import LastStart, Offer

if TYPE_CHECKING:
    from tests.sim.hosts.run import Run

SETUP_S, STEP_S = 1.0, 0.25
ECHO = "RuntimeError: Connection closed by peer [10.0.0.1]:4711"
_PLAN = Plan(Restore.ROLLBACK, "its loops are marked", takes_snapshots=True)


def digest(*parts: object) -> str:
    """Return text that compresses no better than the random ids for which it stands."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def gpu_of(host: str, index: int) -> str:
    return f"GPU-{digest(host, index)[:36]}"


class Ranks:
    def __init__(self, run: Run, host: str, changed: Callable[[], None]) -> None:
        self._run, self._host, self._changed = run, host, changed
        self._facts: list[WorkerFact] = []
        self._keys: dict[tuple[str, int], int] = {}
        """A bit for each rank whose key is here, by run and generation. The keys would take gigabytes on all hosts."""
        self.generation = 0
        self._size = 0
        self.met_s: float | None = None

    @property
    def reads_reports(self) -> bool:
        return any(fact.rank == 0 or fact.phase is WorkerPhase.SPARE for fact in self._facts)

    def known_keys(self) -> tuple[tuple[str, int, int], ...]:
        return tuple((*generation, bits.bit_count()) for generation, bits in self._keys.items())

    def share_keys(self, run_id: str, generation: int, keys: dict[str, bytes]) -> None:
        if generation < self.generation:
            return
        bits = self._keys.get((run_id, generation), 0)
        self._keys[run_id, generation] = bits = bits | self._run.bits_of(keys)
        if generation == self.generation and self.met_s is None and bits.bit_count() == self._size:
            self.met_s = self._run.world.now
            self._run.has_met(generation)

    def converge(self, job: Job | None) -> None:
        if job is None or job.generation is None:
            return
        generation = job.generation
        if job.status not in ASSIGNED:
            self._park()
            return
        members, spares = self._run.places_on(generation, self._host)
        if members and generation.number > self.generation:
            self.generation, self._size, self.met_s = (
                generation.number,
                len(generation.members),
                None,
            )
            self._keys = {
                known: bits for known, bits in self._keys.items() if known[1] >= self.generation
            }
            self._facts = [self._joined(job, member.rank, at) for at, member in enumerate(members)]
            for fact in self._facts:
                self.share_keys(job.run_id, self.generation, fact.rendezvous)
            self._changed()
        elif members and generation.room_asked_at is not None:
            self.end(ProgramEnd(exit_code=0, at=self._run.wall_s(), code=CauseCode.GROWS))
        elif not members and len(spares) != len(self._facts):
            self._facts = [self._spare(job, at) for at in range(len(spares))]
            self._changed()

    def end(self, end: ProgramEnd, local_rank: int | None = None) -> None:
        """End the script of one local rank, or of all that still run."""
        for at, fact in enumerate(self._facts):
            if local_rank in (None, at) and fact.program_pid is not None:
                self._facts[at] = replace(self._parked(self._now(fact)), program_end=end)
                self._changed()

    def facts(self) -> tuple[WorkerFact, ...]:
        self._facts = [self._now(fact) for fact in self._facts]
        return tuple(self._facts)

    def _park(self) -> None:
        if any(fact.program_pid is not None for fact in self._facts):
            self._facts = [self._parked(fact) if fact.program_pid else fact for fact in self._facts]
            self._changed()

    def _parked(self, fact: WorkerFact) -> WorkerFact:
        return replace(
            fact, phase=WorkerPhase.PARKED, parked_at=self._run.wall_s(), program_pid=None
        )

    def _worker(self, job: Job, at: int) -> WorkerFact:
        return WorkerFact(
            job_id=job.job_id,
            run_id=job.run_id,
            generation=0,
            rank=-1,
            phase=WorkerPhase.SPARE,
            worker=at + 1,
            pid=1000 + at,
            gpu=gpu_of(self._host, at),
            standby=Standby(pid=3000 + at, ready=True),
        )

    def _spare(self, job: Job, at: int) -> WorkerFact:
        spare = SpareFact(generation=job.generation_number, rank=at, readiness=Readiness.WARM)
        return replace(self._worker(job, at), spare=spare)

    def _joined(self, job: Job, rank: int, at: int) -> WorkerFact:
        port = 32768 + int(digest(self._host, rank, self.generation)[:3], 16)
        address = f"10.0.{rank // 2048}.{rank // 8 % 256}:{port}"
        files = "" if at else f"{digest(self._host, self.generation)[:32]}@{address}"
        offer = Offer(address, "", (), False, LastStart(), local_rank=at, files=files)
        key = f"{rendezvous_prefix(self.generation)}place/{rank}"
        return replace(
            self._worker(job, at),
            generation=self.generation,
            rank=rank,
            phase=WorkerPhase.CONNECTING,
            program_pid=2000 + at,
            step=self._run.step,
            rendezvous={key: offer.encode()},
        )

    def _now(self, fact: WorkerFact) -> WorkerFact:
        """Return a rank's state with the steps that the run has made."""
        run = self._run
        if fact.program_pid is None or run.training != fact.generation or fact.step == run.step:
            return fact
        if fact.phase is WorkerPhase.CONNECTING:
            at = run.wall_s()
            marks = Marks(met_at=at, restored_at=at, stepped_at=at, resume_step=fact.step)
            fact = replace(fact, phase=WorkerPhase.TRAINING, marks=marks, script=self._script(fact))
        return replace(fact, step=run.step, step_at=run.wall_s(), signs_of_life=run.step)

    def _script(self, fact: WorkerFact) -> ScriptFact:
        look = Look(1, Rate(0.1, 7), Replica(1, 2, Route.WRAPPER), batch=fact.rank)
        own_s = 0.2 + int(digest(fact.rank)[:4], 16) / 1e7
        return ScriptFact(
            recovery=Recovery.MEMORY,
            is_launched=True,
            has_loop=True,
            plan=_PLAN,
            resizing=Resizing(),
            numerics=Numerics(clear_step=fact.step),
            pace=Pace(STEP_S, own_s, 0.01, own_s, own_s, 0.01, True, True),
            comparisons=Comparisons(
                series=(Series(key=1, size=self._size, looks=(look,), line="train.py:12"),),
                rounding=Rounding(1, "x86_64"),
            ),
            handover=Handover(server=f"{digest(self._host)[:32]}@{self._host}:4711", recording=1),
        )
