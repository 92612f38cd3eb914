"""One chaos run: start the cluster and clients, inject the faults, check the history and write the report.

The run directory contains ``plan.json``, ``history.jsonl``, ``nodes/NAME.log``, ``harness.log``, ``witnesses/`` and the
report. The plan suffices to replay the run, and the history to check it again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import platform
import signal
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

import distroml
from chaos import aftermath, dataset, leftovers, operating, report
from chaos.api import Api
from chaos.checkers import Limits, counts, judge
from chaos.cluster import HTTP_PORT, PEER_PORT, SLOTS, CannotStart, Cluster
from chaos.ending import END_TIMEOUT_S
from chaos.faults import silent
from chaos.kinds import BY_NAME, Family, Need
from chaos.observers import Observers
from chaos.play import Missed, Player
from chaos.pools.user import PoolUser
from chaos.processes import own_mark
from chaos.records import (
    Began,
    Ended,
    JobEnded,
    Leftover,
    Record,
    Violation,
    read_history,
)
from chaos.schedule import Schedule
from chaos.shipping import witnessed
from chaos.specs import DATASET, OBJECTS, TRAINED, WATCHED, kept_in
from chaos.under_test.edits import Edit
from chaos.workload import Workload

_log = logging.getLogger(__name__)

PLAN = "plan.json"
SCRIPT_SLOTS = 1
"""The extra slots per node for script jobs. A script with five ranks still has to span two nodes."""
CORES, LOAD = "cores", "load"
"""The keys in ``Began.versions`` for the machine's core count and its load average before the run."""


class Invalid(Exception):
    """The run is inconclusive, because too little happened or it could not be set up as requested."""


class Plan(Struct, frozen=True, kw_only=True):
    """The complete configuration of a run, sufficient to replay it."""

    schedule: Schedule
    kinds: tuple[str, ...]
    """The enabled fault kinds."""
    jobs: int = 2
    """The number of concurrent training jobs."""
    specs: tuple[str, ...] = tuple(TRAINED)
    """Names of the jobs that clients submit."""
    scripts: tuple[str, ...] = ()
    """The names of the script jobs. One at a time runs alongside the training jobs."""
    namespaces: bool = True
    """Whether to use network namespaces if the machine supports them."""
    mutant: str | None = None
    edits: tuple[Edit, ...] = ()
    end_timeout_s: float = END_TIMEOUT_S
    """The time that jobs have to finish after the faults."""


class Result(Struct, frozen=True, kw_only=True):
    """The injected faults, missed faults and violations of a run."""

    inflicted: tuple[str, ...]
    missed: tuple[Missed, ...]
    violations: tuple[Violation, ...]


async def run(plan: Plan, folder: Path, references: Sequence[JobEnded] = ()) -> Result:
    """Execute a plan, check its history and write the report.

    Args:
        references: undisturbed jobs from an earlier run on this machine, which need not run again.

    Raises:
        CannotStart, NetworkUnusable, NoObjects: the cluster under test failed to start.
        Invalid: the run was inconclusive.
        FileExistsError: the directory already contains a run.
    """
    _write_plan(folder, plan)
    with _log_into(folder / "harness.log"):
        async with _terminating():
            player = await _play(plan, folder, references)
        return await asyncio.to_thread(_judge, folder, player)


async def _play(plan: Plan, folder: Path, references: Sequence[JobEnded]) -> Player:
    schedule, known, (load, _, _) = plan.schedule, leftovers.before(), os.getloadavg()
    cluster = Cluster(
        folder,
        nodes=schedule.nodes,
        slots=SLOTS + (SCRIPT_SLOTS if plan.scripts else 0),
        mutant=plan.edits,
        namespaces=plan.namespaces,
        objects=not set(plan.specs).isdisjoint((DATASET, *kept_in(OBJECTS))),
        racks=not WATCHED.keys().isdisjoint(plan.specs),
        pool=any(BY_NAME[kind].family is Family.POOL for kind in plan.kinds),
    )
    async with cluster, Api() as api:
        cluster.history.write(
            Began(
                at_s=cluster.clock(),
                seed=schedule.seed,
                duration_s=schedule.duration_s,
                nodes=schedule.nodes,
                faults=plan.kinds,
                mutant=plan.mutant,
                versions={
                    "distroml": distroml.__version__,
                    "python": platform.python_version(),
                    CORES: str(len(os.sched_getaffinity(0))),
                    LOAD: f"{load:.1f}",
                },
            )
        )
        workload = Workload(
            cluster,
            schedule.seed,
            jobs=plan.jobs,
            specs=plan.specs,
            first=(DATASET,) if DATASET in plan.specs else _aimed_at(schedule),
            scripts=plan.scripts,
            node_selector="!pool" if cluster.cloud else "",
        )
        pool_user = PoolUser(cluster, cluster.cloud, api, schedule.seed) if cluster.cloud else None
        if DATASET in plan.specs:
            await dataset.prepare(cluster)
        await workload.prepare(references)
        if pool_user:
            await pool_user.prepare()
        player, stop_clients, stop_observers = (
            Player(cluster, schedule),
            asyncio.Event(),
            asyncio.Event(),
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(Observers(cluster).run_until(stop_observers), name="observers")
            work = group.create_task(workload.run_until(stop_clients), name="workload")
            if DATASET in plan.specs:
                group.create_task(dataset.forget_until(cluster, stop_clients), name="caches")
            if pool_user:
                group.create_task(pool_user.run_until(stop_clients), name="pool")
            await player.play()
            stop_clients.set()
            await work
            await aftermath.settle(
                cluster,
                workload,
                warm=lambda: _warm_or_not(cluster, player),
                end_timeout_s=plan.end_timeout_s,
            )
            stop_observers.set()
        if pool_user:
            await pool_user.finish()
        await cluster.stop_nodes()
        for leftover in _left(cluster, known):
            cluster.history.write(leftover)
        for start in witnessed(cluster.folder, cluster.clock()):
            cluster.history.write(start)
        for record in silent.witnessed(cluster.folder, cluster.clock() - time.monotonic()):
            cluster.history.write(record)
        cluster.history.write(Ended(at_s=cluster.clock()))
    return player


def _aimed_at(schedule: Schedule) -> tuple[str, ...]:
    """Return the jobs that use the object store, if a scheduled fault needs such a job as its target."""
    aimed = any(Need.OBJECTS in BY_NAME[fault.kind].needs for fault in schedule.planned)
    return kept_in(OBJECTS) if aimed else ()


async def _warm_or_not(cluster: Cluster, player: Player) -> None:
    """Wait for the nodes, then restore voters and hosts. A node that stays down is left for the checkers to report."""
    try:
        await cluster.wait_warm()
    except CannotStart as error:
        _log.error("%s", error)
    player.not_mended = await operating.mend(cluster)


def _left(cluster: Cluster, known: leftovers.Before) -> list[Leftover]:
    hosts = [node.url.removeprefix("http://").rpartition(":")[0] for node in cluster.nodes.values()]
    return leftovers.look(
        own_mark(),
        cluster.clock(),
        known,
        [node.data_dir for node in cluster.nodes.values()],
        [f"{host}:{port}" for host in hosts for port in (PEER_PORT, HTTP_PORT)]
        + ([cluster.objects.address] if cluster.objects else []),
    )


def _judge(folder: Path, player: Player) -> Result:
    violations = judge_again(folder)
    if player.not_mended and not serious(violations):
        raise Invalid(player.not_mended)
    if violations and not serious(violations):
        missed = "; ".join(f"{fault.planned.kind}: {fault.why}" for fault in player.missed)
        why = "; ".join(violation.what for violation in violations)
        raise Invalid(f"{why}{f' (missed: {missed})' if missed else ''}")
    return Result(
        inflicted=tuple(player.inflicted), missed=tuple(player.missed), violations=violations
    )


def serious(violations: Sequence[Violation]) -> bool:
    """Return whether any violation concerns DistroML, as opposed to an inconclusive run."""
    return any(violation.checker != counts.NAME for violation in violations)


def judge_again(folder: Path) -> tuple[Violation, ...]:
    """Check the history of a saved run and rewrite its report.

    Raises:
        FileNotFoundError, msgspec.ValidationError: the history is missing or incompatible.
    """
    history = read_history(folder)
    violations = tuple(judge(history, _limits(history)))
    report.write_report(folder, history, violations)
    return violations


def _limits(history: Sequence[Record]) -> Limits:
    """Return the limits for a run, relaxed if its machine had less than one free core per node."""
    for record in history:
        if isinstance(record, Began) and (cores := float(record.versions.get(CORES, "0"))):
            wanted = record.nodes + float(record.versions.get(LOAD, "0"))
            return Limits(machine_factor=max(1.0, wanted / cores))
    return Limits()


def _write_plan(folder: Path, plan: Plan) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / PLAN).open("xb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(plan), indent=1) + b"\n")


def read_plan(folder: Path) -> Plan:
    """Read the plan of a saved run.

    Raises:
        FileNotFoundError, msgspec.ValidationError: the plan is missing or incompatible.
    """
    return msgspec.json.decode((folder / PLAN).read_bytes(), type=Plan)


def references_in(folder: Path) -> tuple[JobEnded, ...]:
    """Return the undisturbed jobs of a saved run."""
    history = read_history(folder)
    return tuple(
        record for record in history if isinstance(record, JobEnded) and record.undisturbed
    )


@contextlib.asynccontextmanager
async def _terminating() -> AsyncIterator[None]:
    """Make SIGTERM cancel the current task, like Ctrl-C, so that cleanup code runs."""
    task = asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGTERM)


@contextlib.contextmanager
def _log_into(path: Path) -> Iterator[None]:
    """Write the harness's log to a file for the duration of the context."""
    handler = logging.FileHandler(path)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s"))
    root = logging.getLogger("chaos")
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    try:
        yield
    finally:
        root.setLevel(level)
        root.removeHandler(handler)
        handler.close()
