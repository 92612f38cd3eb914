"""Execution of one job of a drill: submit it, inject the kill, stop it after its last step, and collect records."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from distroml.client import AsyncClient
from distroml.client.calls.jobs import TERMINAL_NAMES
from distroml.client.submission import Submission
from distroml.common.decoders import convert, decode_json
from distroml.common.host.process_tree import state_of
from distroml.errors import ConfigError, Conflict
from distroml.local_cluster import LocalCluster
from distroml.local_cluster.drill.plan import Request
from distroml.local_cluster.drill.records import Kill, Protection, Record, Run
from distroml.runtime.script.inside.injected.line import DRILL

if TYPE_CHECKING:
    from distroml.client import types

POLL_S: Final = 0.25
SETTLE_S: Final = 2.0
"""Time that all ranks wait before the kill, since steps may outpace the job's reports and the copying of saves."""
ARRIVAL_S: Final = 20.0
"""Maximum wait before the kill for the other ranks to reach its step and for the job to report a save.

Neither is guaranteed to happen.
"""
STANDBY_S: Final = 120.0
"""Maximum wait before the kill for standby processes to become ready."""
LAST_LINES_S: Final = 10.0
MAX_LOG_LINES: Final = 10_000
MAX_RESTARTS: Final = 3
"""The job's restart limit, which covers the kill and an abandoned in-place recovery."""


@dataclass(frozen=True)
class Runner:
    """Runs the jobs of one drill, one after another."""

    request: Request
    submission: Submission
    cluster: LocalCluster
    client: AsyncClient
    is_patched: bool = False

    @property
    def stacks(self) -> Path:
        """The file with the stacks of the run that observes them."""
        return self.cluster.directory / "stacks.jsonl"

    def patched(self, files: Mapping[str, bytes]) -> Runner:
        """Return a runner for the code with these contents, which takes a snapshot after every step."""
        assert self.submission.package is not None
        document = self.submission.document | {"in_place": False}
        document["env"] = document.get("env", {}) | {"DISTROML_SNAPSHOT_EVERY": "1"}
        submission = Submission(document, self.submission.package.replacing(files))
        return replace(self, submission=submission, is_patched=True)

    async def run(self, name: str, kill: Kill | None = None, *, observes: bool = False) -> Run:
        """Run the program once in a fresh copy of its folder, injecting ``kill`` if given.

        ``name`` is the stem of the run's record and log files. A run that ``observes`` writes ``stacks``.
        """
        file = self.cluster.directory / f"{name}.jsonl"
        file.touch()
        self.stacks.touch()
        job_id = (await self._submission(file, kill, observes=observes).send(self.client))["job_id"]
        run = Run(kill=kill)
        await self._follow(job_id, file, run)
        with contextlib.suppress(Conflict):  # it has ended by itself
            await self.client.cancel(job_id)
        # The job's stream ends once its last lines have arrived.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_LINES_S):
                async for _ in self.client.stream(job_id, "now", types=("state",)):
                    pass
        lines = (await self.client.logs(job_id, tail=MAX_LOG_LINES))["lines"]
        run.log = [f"[{entry['rank']}] {entry['line']}" for entry in lines]
        file.with_suffix(".log").write_text("\n".join([*run.log, ""]), encoding="utf-8")
        return run

    def _submission(self, records: Path, kill: Kill | None, *, observes: bool) -> Submission:
        orders = {
            "records": str(records),
            "stacks": str(self.stacks) if observes else None,
            "is_patched": self.is_patched,
            "steps": self.request.steps,
            "seed": self.request.seed,
            "kill_step": kill and kill.step,
            "kill_rank": kill and kill.rank,
        }
        document = dict(self.submission.document)
        document["env"] = document.get("env", {}) | {DRILL: msgspec.json.encode(orders).decode()}
        document["max_restarts"] = MAX_RESTARTS
        document["standby"] = self.request.standby and kill is not None
        if document["standby"]:  # waiting for standby processes must not count as a hang
            document["hang_limit_s"] = STANDBY_S + self.request.time_limit_s
        return replace(self.submission, document=document)

    async def _follow(self, job_id: str, file: Path, run: Run) -> None:
        """Record observations in ``run`` and inject the kill, until the last step, the job's end or the time limit."""
        deadline_s = time.monotonic() + self.request.time_limit_s
        while True:
            job = await self.client.job(job_id)
            run.records += _read(file, skip=len(run.records))
            if not run.records and (job["incidents"] or job["status"] != "RUNNING"):
                await self._check_nodes()
            if run.killed_at_ns is None:
                if announced := job.get("protection"):
                    run.protection = convert(announced, Protection)
                self._kill_if_due(job, run)
            where = f"after step {run.steps}" if run.steps else "before any optimizer step"
            if job["incidents"] and run.killed_at_ns is None:
                first, *_ = (await self.client.incidents(job_id))["incidents"]
                run.problem = f"failed {where}: {first['reason']}"
                return
            run.finals = _finals(run.records, is_completed=job["status"] == "COMPLETED")
            if run.finals or job["status"] == "COMPLETED":
                return
            if job["status"] in TERMINAL_NAMES:
                run.problem = f"failed {where}: {job['reason']}"
                return
            if time.monotonic() >= deadline_s:
                run.problem = (
                    f"ran out of its {self.request.time_limit_s:g} s {where} ({job['status']}: {job['reason']}). If it is "
                    "slow and does not hang, raise --time-limit."
                )
                return
            await asyncio.sleep(POLL_S)

    async def _check_nodes(self) -> None:
        """Raise ``ConfigError`` if a node cannot start workers.

        Otherwise the resulting wait would be blamed on the user's program.
        """
        for node in (await self.client.nodes())["nodes"]:
            if unfit := node.get("unfit"):
                raise ConfigError(
                    f"The drill cannot start workers on this machine: {unfit}. --logs keeps the details."
                )

    def _kill_if_due(self, job: types.JobView, run: Run) -> None:
        arrived = {record.rank: record for record in run.records if record.kind == "kill"}
        if run.kill is None or (victim := arrived.get(run.kill.rank)) is None:
            return
        has_saved = any(record.saves for record in arrived.values())
        is_announced = run.protection and not (has_saved and run.protection.loses == "everything")
        delay_s = SETTLE_S if is_announced and len(arrived) == victim.ranks else ARRIVAL_S
        standbys = (worker.get("standby") for worker in job["workers"])
        if self.request.standby and not all(standby and standby["ready"] for standby in standbys):
            delay_s = STANDBY_S
        waited_s = (time.time_ns() - max(record.at_ns for record in arrived.values())) / 1e9
        if waited_s < delay_s or not _is_alive(victim.pid):
            return
        run.killed_at_ns = time.time_ns()
        if run.kill.node:
            node = next(
                worker["node"] for worker in job["workers"] if worker["rank"] == victim.rank
            )
            self.cluster.nodes[node].power_off()
        with contextlib.suppress(ProcessLookupError):  # already killed with its node
            os.kill(victim.pid, signal.SIGKILL)


def _read(file: Path, *, skip: int) -> list[Record]:
    whole_lines = file.read_bytes().split(b"\n")[skip:-1]
    return [decode_json(line, type=Record) for line in whole_lines]


def _finals(records: list[Record], *, is_completed: bool) -> list[Record]:
    """Return the last record of each rank if all ranks have finished, or else an empty list."""
    if is_completed:
        last = list({record.rank: record for record in records}.values())
    else:  # a process that came to the end before a restart does not count
        last = [record for record in records if record.kind == "end" and _is_alive(record.pid)]
    return (
        sorted(last, key=lambda record: record.rank) if last and len(last) >= last[0].ranks else []
    )


def _is_alive(pid: int) -> bool:
    return state_of(pid) not in ("", "Z", "X")
