"""A scene whose nodes have GPUs, and whose processes follow the agent's real assignment at once."""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any

from msgspec.structs import replace

from distroml.model import ASSIGNED, JobStatus
from distroml.model import commands as c
from distroml.model.commands.gpus import RegisterGpus, SetGpuState
from distroml.model.commands.pausing import ReleaseSlots
from distroml.model.nodes.gpus import GpuDevice
from distroml.model.reports import WorkerFact, WorkerPhase
from distroml.runtime.agent.assignment import Process, duties, gpu_of_rank
from distroml.spec import Resources
from tests.builders import fail, node
from tests.runtime.coordinator.scenes import Scene

MAX_TURNS = 40


def devices(name: str, count: int, model: str = "NVIDIA A100 80GB", **fields: Any):
    """The GPUs a0, a1, ... of node a."""
    return [
        GpuDevice(uuid=f"{name}{index}", index=index, model=model, memory_bytes=1, **fields)
        for index in range(count)
    ]


class GpuScene(Scene):
    """Each node has so many GPUs, or these; None: they are not known."""

    def __init__(self, slots: int = 8, **gpus: int | list[GpuDevice] | None) -> None:
        super().__init__()
        self.settings = replace(self.settings, grow_pause_s=0.0, regrow_pause_s=0.0)
        self.processes: dict[str, dict[int, WorkerFact]] = {name: {} for name in gpus}
        self.reported: dict[str, dict[str, Any]] = {name: {} for name in gpus}
        """Further fields of each node's reports."""
        self._workers = itertools.count(1)
        for name, own in gpus.items():
            self.log.ok(node(name, slots=slots), at=self.wall_s)
            self.hears(name)
            if own is not None:
                self.registers(name, devices(name, own) if isinstance(own, int) else own)

    def registers(self, name: str, found: list[GpuDevice]) -> GpuScene:
        self.log.ok(RegisterGpus(node=name, incarnation=1, devices=tuple(found)))
        return self

    def queue(self, job_id: str, workers: int = 1, gpus: int = 1, **fields: Any) -> GpuScene:
        asked = {name: fields.pop(name) for name in Resources.__struct_fields__ if name in fields}
        resources = Resources(workers=workers, gpus_per_worker=gpus, **asked)
        self.submitted(job_id, resources=resources, **fields)
        return self

    def end(self, job_id: str) -> GpuScene:
        self.log.ok(c.CancelJob(job_id=job_id, reason="done"))
        return self

    def set_gpu(self, uuid: str, **fields: Any) -> GpuScene:
        self.log.ok(SetGpuState(node=uuid[0], uuid=uuid, reason="asked", **fields))
        return self

    def kill(self, job_id: str, rank: int) -> GpuScene:
        """Its process is gone, and the generation has failed."""
        job = self.job(job_id)
        self.log.ok(fail(job_id, job.generation_number, backoff_s=0.0), at=self.wall_s)
        for own in self.processes.values():
            for worker, fact in list(own.items()):
                if (fact.job_id, fact.generation, fact.rank) == (
                    job_id,
                    job.generation_number,
                    rank,
                ):
                    del own[worker]
        return self

    def gpus(self, job_id: str) -> list[str]:
        """By rank; none unless the job has its slots."""
        job = self.job(job_id)
        return list(job.generation.gpus_of_ranks) if job.status in ASSIGNED else []

    def workers(self, job_id: str) -> dict[str, int]:
        """The process on each GPU."""
        facts = (fact for own in self.processes.values() for fact in own.values())
        return {fact.gpu: fact.worker for fact in facts if fact.job_id == job_id}

    def settle(self) -> GpuScene:
        for _ in range(MAX_TURNS):
            if not self.advance():
                return self
        raise AssertionError("the decisions do not end")

    def advance(self) -> bool:
        """One turn of all agents and of the coordinator; whether anything was decided."""
        for name, own in self.processes.items():
            self._converge(name, own)
            self.hears(name, *own.values(), **self.reported[name])
        index = self.log.state.index
        self.step(1.0)
        for job in self.log.state.active_jobs():
            if job.should_release_slots and job.status is JobStatus.RUNNING:
                number = job.generation_number
                self.log.ok(
                    ReleaseSlots(job_id=job.job_id, generation=number, step=0, ran_s=1.0, kept="")
                )
            elif job.status is JobStatus.RUNNING and job.generation.vacated:
                self.log.ok(fail(job.job_id, job.generation_number, backoff_s=0.0), at=self.wall_s)
                for own in self.processes.values():
                    for worker in [one for one in own if own[one].job_id == job.job_id]:
                        del own[worker]
        return self.log.state.index != index

    def _converge(self, name: str, own: dict[int, WorkerFact]) -> None:
        known: dict[str, list[Process]] = {}
        for fact in own.values():
            known.setdefault(fact.run_id, []).append(_process(fact))
        jobs = {job.run_id: job for job in self.log.state.jobs.values()}
        incarnation = self.reported[name].get("incarnation", 1)
        for run_id, share in duties(self.log.state, name, incarnation, known).items():
            job = jobs[run_id]
            for worker in share.retired:
                del own[worker]
            for worker in share.aborted:
                if own[worker].generation:
                    own[worker] = replace(own[worker], phase=WorkerPhase.PARKED, has_state=True)
            for rank, worker in share.ranks.items():
                fact = own[worker] if worker else self._spawn(job, gpu_of_rank(job, rank))
                own[fact.worker] = replace(
                    fact, generation=job.generation_number, rank=rank, phase=WorkerPhase.TRAINING
                )
            for worker, gpu in itertools.zip_longest(share.spares, share.spare_gpus):
                if worker is None:
                    fact = self._spawn(job, gpu or "")
                    own[fact.worker] = fact
        holders = Counter(fact.gpu for fact in own.values() if fact.gpu)
        assert max(holders.values(), default=1) == 1, f"two processes on one GPU: {own}"

    def _spawn(self, job, gpu: str) -> WorkerFact:
        worker = next(self._workers)
        return WorkerFact(
            job_id=job.job_id,
            run_id=job.run_id,
            generation=0,
            rank=0,
            worker=worker,
            pid=worker,
            phase=WorkerPhase.SPARE,
            gpu=gpu,
            started_at=self.wall_s,
        )


def _process(fact: WorkerFact) -> Process:
    return Process(
        worker=fact.worker,
        told=fact.generation,
        rank=fact.rank,
        joined=fact.generation,
        phase=fact.phase,
        gpu=fact.gpu,
    )
