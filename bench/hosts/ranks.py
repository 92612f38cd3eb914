"""Simulated worker reports, whose keys and facts have realistic sizes."""

from __future__ import annotations

import functools
import random
import struct
import time

from msgspec.structs import replace

from distroml.model import Job
from distroml.model.reports import Marks, StepTiming, WorkerFact, WorkerPhase
from distroml.runtime.control.protocol import address_key

_ADDRESS_BYTES = 150


def gloo_key(ranks: int) -> bytes:
    """Return a mock Gloo rendezvous value: an address structure (host, port, pointers) and a number per rank."""
    return random.randbytes(32).ljust(_ADDRESS_BYTES, b"\0") + _sequence_numbers(ranks)


@functools.cache
def _sequence_numbers(ranks: int) -> bytes:
    return struct.pack(f"<{ranks}q", *range(ranks))


def connecting(job: Job, rank: int, before: WorkerFact | None) -> WorkerFact:
    """Return the fact of a rank in the job's newest generation that has published its rendezvous key."""
    assert job.generation is not None
    number, ranks = job.generation.number, len(job.generation.members)
    return WorkerFact(
        job_id=job.job_id,
        run_id=job.run_id,
        generation=number,
        rank=rank,
        worker=1 + rank,
        phase=WorkerPhase.CONNECTING,
        pid=100_000 + rank,
        step=before.step if before else 0,
        rendezvous={address_key(number, rank): gloo_key(ranks)},
        started_at=before.started_at if before else time.time(),
    )


def training(fact: WorkerFact) -> WorkerFact:
    now = time.time()
    marks = Marks(met_at=now, restored_at=now, stepped_at=now, resume_step=fact.step, source="rank 0")  # fmt: skip
    return stepped(
        replace(fact, phase=WorkerPhase.TRAINING, rendezvous={}, total_steps=10**9, marks=marks)
    )


def stepped(fact: WorkerFact) -> WorkerFact:
    if fact.phase is not WorkerPhase.TRAINING:
        return fact
    step_s = 0.1 + random.random() / 100
    timing = StepTiming(
        step_s=step_s,
        data_s=step_s * 0.11,
        compute_s=step_s * 0.61,
        communication_s=step_s * 0.21,
        idle_s=step_s * 0.07,
        slowest_s=step_s * 1.3,
    )
    return replace(fact, step=fact.step + 1, step_at=time.time(), timing=timing)


def parked(fact: WorkerFact) -> WorkerFact:
    """Return the fact of a surviving rank whose collective has failed."""
    return replace(
        fact,
        phase=WorkerPhase.PARKED,
        parked_at=time.time(),
        parked_reason="Connection closed by peer",
        has_state=True,
    )
