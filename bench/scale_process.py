"""``scale_process.py CURVE SIZE...``: measure one curve of ``bench.scale`` and print the values by size as JSON.

It runs with whichever version of the package is on ``PYTHONPATH``, so it must not import ``bench``.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import struct
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from distroml.consensus.machine import apply_entry
from distroml.consensus.state import ClusterState
from distroml.model import Generation, JobStatus, Member, levels
from distroml.model import commands as c
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.coordinator.monitoring.facts import Facts, NodeFacts, Now, look
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.runtime.coordinator.monitoring.report_relay import ReportRelay
from distroml.runtime.coordinator.reconciler import reconcile
from distroml.runtime.history.queries import HistoryQueries
from distroml.runtime.history.records import StreamKey, encode_metric
from distroml.runtime.history.storage.store import HistoryStore
from distroml.spec import JobSpec, Resources

AT = 1e9
"""Unix seconds at which everything happened."""
NODES = 100
LEARNERS = 128
SLOTS = 8
TURNS = 10
SUBMITS = 400
"""The submits per round, enough to trigger the eviction of old jobs twice."""
ROUNDS = 5


class Log:
    """A cluster state to which commands are applied directly, without Raft."""

    def __init__(self) -> None:
        self.state = ClusterState(level=levels.NEWEST)

    def apply(self, command: c.AnyCommand) -> None:
        index = self.state.index + 1
        applied = apply_entry(self.state, index, c.Entry("a", 1, index, index, AT, command))
        assert not applied.outcome.error, applied.outcome
        self.state = applied.state

    def running(self, number: int, members: tuple[Member, ...]) -> str:
        """Add a running job with these members and return its id."""
        name = f"job-{number}"
        spec = JobSpec(resources=Resources(workers=len(members)))
        self.apply(c.SubmitJob(job_id=name, run_id=name, spec=spec))
        generation = Generation(
            number=1, members=members, reason="first", formed_at=AT, resume_step=0
        )
        self.apply(c.FormGeneration(job_id=name, generation=generation))
        self.apply(c.MarkRunning(job_id=name, generation=1, total_steps=100))
        return name


def turn(jobs: int) -> list[float]:
    """Return the CPU milliseconds of each idle coordinator turn, with ``jobs`` jobs running on 100 nodes."""
    log = Log()
    names = [f"n{number:03}" for number in range(NODES)]
    for name in names:
        log.apply(c.RegisterNode(name=name, incarnation=1, http="http://a", slots=SLOTS))
    workers: dict[str, list[WorkerFact]] = {name: [] for name in names}
    for number in range(jobs):
        places = [names[(2 * number + rank) % NODES] for rank in range(2)]
        members = tuple(Member(rank, 0, place, 1) for rank, place in enumerate(places))
        job_id = log.running(number, members)
        for member in members:
            workers[member.node].append(_fact(job_id, member.rank, WorkerPhase.TRAINING))
    nodes = {
        name: NodeFacts(
            health=Health.ALIVE,
            reason="heard",
            incarnation=1,
            report=_report(name, log.state.index, *workers[name]),
        )
        for name in names
    }
    facts: Facts | None = None
    took: list[float] = []
    for number in range(TURNS + 1):
        now = Now(wall_s=AT + 10 + number, monotonic_s=10.0 + number)
        began_s = time.process_time()
        facts = look(facts, log.state, nodes, now)
        decisions = reconcile(log.state, facts, now)
        took.append(1000 * (time.process_time() - began_s))
        assert not decisions, decisions
    return took[1:]


def submit(jobs: int) -> list[float]:
    """Return the CPU milliseconds per applied submit in each round, with ``jobs`` finished jobs in the state."""
    log = Log()
    log.apply(c.RegisterNode(name="a", incarnation=1, http="http://a", slots=SLOTS))
    log.running(0, (Member(0, 0, "a", 1),))
    first = replace(log.state.jobs["job-0"], status=JobStatus.COMPLETED)
    table = {
        f"old-{number}": replace(first, job_id=f"old-{number}", change_index=number)
        for number in range(jobs)
    }
    log.state = replace(log.state, jobs=table, index=jobs)
    took: list[float] = []
    for part in range(ROUNDS):
        began_s = time.process_time()
        for number in range(SUBMITS):
            name = f"new-{part}-{number}"
            log.apply(c.SubmitJob(job_id=name, run_id=name, spec=first.spec))
        took.append(1000 * (time.process_time() - began_s) / SUBMITS)
        log.state = replace(log.state, jobs=table)
    return took


class _Sent:
    """A stand-in for the peer links that counts the bytes sent."""

    def __init__(self) -> None:
        self.bytes = 0

    def send(self, peer: str, channel: object, body: bytes) -> bool:
        self.bytes += len(body)
        return True


def keys(ranks: int) -> list[float]:
    """Return the megabytes that the leader relays among 128 learners for the rendezvous of one job."""
    log, sent = Log(), _Sent()
    names = [f"n{number:03}" for number in range(LEARNERS)]
    for name in names:
        log.apply(c.RegisterNode(name=name, incarnation=1, http="http://a", slots=SLOTS))
    members = tuple(Member(rank, rank % SLOTS, names[rank // SLOTS], 1) for rank in range(ranks))
    job_id = log.running(0, members)
    timers: list[Callable[[], None]] = []
    state: dict[str, Any] = {
        "state": lambda: log.state,
        "later": lambda _, call: timers.append(call),
    }
    known = inspect.signature(ReportRelay).parameters
    relay = ReportRelay(
        links=sent,
        learners=lambda name: True,
        leads=lambda: True,
        monotonic=lambda: 0.0,
        **{name: value for name, value in state.items() if name in known},
    )
    for name in names:
        _tell(relay, _report(name, 1))
    sent.bytes = 0
    numbers = struct.pack(f"<{ranks}q", *range(ranks))
    values = [os.urandom(32).ljust(150, b"\0") + numbers for _ in members]  # as Gloo's
    for local_rank in range(SLOTS):
        for name in dict.fromkeys(member.node for member in members):
            own = [member for member in members if member.node == name][: local_rank + 1]
            met = [
                replace(
                    _fact(job_id, member.rank, WorkerPhase.CONNECTING),
                    rendezvous={f"g1/{member.rank}": values[member.rank]},
                )
                for member in own
            ]
            report = _report(name, log.state.index, *met)
            _tell(relay, replace(report, sequence=2 + local_rank))
        while timers:
            timers.pop()()
    return [sent.bytes / 1e6]


def _tell(relay: ReportRelay, report: NodeReport) -> None:
    relay.take(report, msgspec.msgpack.encode(report))


def _fact(job_id: str, rank: int, phase: WorkerPhase) -> WorkerFact:
    return WorkerFact(
        job_id=job_id, run_id=job_id, generation=1, rank=rank, worker=1 + rank, phase=phase, pid=1
    )


def _report(name: str, sequence: int, *workers: WorkerFact) -> NodeReport:
    return NodeReport(
        node=name,
        incarnation=1,
        sequence=sequence,
        at=AT,
        slots=SLOTS,
        workers=workers,
        applied_index=sequence,
    )


def plot(steps: int) -> list[float]:
    """Return the CPU seconds of each plot query, alternating between two jobs of ``steps`` steps."""
    return asyncio.run(_plots(steps))


async def _plots(steps: int) -> list[float]:
    with tempfile.TemporaryDirectory(prefix="distroml-bench-") as directory:
        store = HistoryStore(Path(directory))
        names = ("job-0", "job-1")
        for name in names:
            stream = StreamKey(name, name, 1, 0, "metrics")
            for start in range(1, steps + 1, 2000):
                part = range(start, min(start + 2000, steps + 1))
                store.append(stream, store.next_seq(stream), [_metrics(step) for step in part])
                store.flush()
        queries = HistoryQueries(store)
        took: list[float] = []
        for number in range(2 * ROUNDS + 2):
            began_s = time.process_time()
            await queries.metric_series(names[number % 2], "loss")
            took.append(time.process_time() - began_s)
        return took[2:]


def _metrics(step: int) -> bytes:
    """Return a realistic metric record of about 100 bytes."""
    values = {
        "loss": 1 / step,
        "lr": 0.1,
        "grad_norm": 1.5 + step % 13,
        "samples_per_s": 1e3 + step % 97,
        "step_s": 0.01,
    }
    return encode_metric(MetricRecord(step=step, epoch=0, at=AT + step, values=values))


CURVES: dict[str, Callable[[int], list[float]]] = {
    "plot": plot,
    "turn": turn,
    "submit": submit,
    "keys": keys,
}


def main(argv: list[str]) -> None:
    """Measure the named curve at each size and print the results."""
    curve, *sizes = argv
    results: dict[str, Any] = {size: CURVES[curve](int(size)) for size in sizes}
    print(json.dumps(results))


if __name__ == "__main__":
    main(sys.argv[1:])
