"""Execution of one run of a drill: start it, inject the kill, stop it after its last step, and collect its records."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from distroml.client.code.package import Package
from distroml.client.submission import Submission
from distroml.common.decoders import convert, decode_json
from distroml.common.host.process_tree import state_of
from distroml.local_cluster.drill.hosts import MAX_LOG_LINES, Host, Job, Status
from distroml.local_cluster.drill.plan import Request
from distroml.local_cluster.drill.records import Kill, Protection, Record, Run
from distroml.runtime.script.inside.injected.line import DRILL
from distroml.spec.scripts import REHEARSE_AFTER

if TYPE_CHECKING:
    from distroml.client import types

POLL_S: Final = 0.1
SETTLE_S: Final = 2.0
"""Time that all ranks wait before the kill, since steps may outpace the job's reports and the copying of saves."""
ARRIVAL_S: Final = 20.0
"""Maximum wait before the kill for the other ranks to reach its step and for the job to report a save.

Neither is guaranteed to happen.
"""
STANDBY_START_S, STANDBY_S = 8.0, 120.0
"""Maximum wait before the kill for standby processes to start, and to become ready or warm."""
REPORTS_S, COMPARISON_S = 4.0, 0.7
"""Maximum wait for the job to learn of the undisturbed run's last steps, and the time that it then has for its warnings."""
EXTRA_SHARE: Final = 0.1
"""The share of the time limit that the undisturbed run may spend on steps that the user has not asked for."""


@dataclass(frozen=True)
class Runner:
    """Runs the program of one drill, one run after another. Its files go into the scratch ``folder``."""

    request: Request
    host: Host
    submission: Submission
    folder: Path
    is_patched: bool = False

    @property
    def stacks(self) -> Path:
        """The file with the stacks of the run that observes them."""
        return self.folder / "stacks.jsonl"

    def having(self, files: Mapping[str, bytes]) -> Runner:
        """Return a runner for the code with these files."""
        package = self.submission.package or Package()
        new = {path: data for path, data in files.items() if not package.has(path)}
        package = package.adding(new).replacing(files)
        return replace(self, submission=replace(self.submission, package=package))

    def patched(self, files: Mapping[str, bytes]) -> Runner:
        """Return a runner for the code with these files, which takes a snapshot after every step."""
        document = dict(self.submission.document)
        document["env"] = document.get("env", {}) | {"DISTROML_SNAPSHOT_EVERY": "1"}
        submission = Submission(document, self.having(files).submission.package)
        return replace(self, submission=submission, is_patched=True)

    async def run(
        self,
        name: str,
        steps: int,
        kill: Kill | None = None,
        *,
        awaits_standby: bool = False,
        wants_more: Callable[[Run], bool] | None = None,
    ) -> Run:
        """Run the program once in a fresh copy of its folder, injecting ``kill`` if given.

        Args:
            name: the stem of the run's record and log files.
            awaits_standby: let the standby processes start and rehearse before the kill, as they have in a long run.
            wants_more: makes the run write ``stacks``, and says after its ``steps`` whether to double them.
        """
        file, log = self.folder / f"{name}.jsonl", self.folder / f"{name}.log"
        file.write_bytes(b"")  # an earlier trial may have had this name
        self.stacks.touch()
        document = dict(self.submission.document)
        document["standby"] &= kill is not None
        watch = _Watch(
            Run(kill=kill), file, steps, awaits_standby and document["standby"], wants_more
        )
        orders = {
            "records": str(file),
            "steps": steps,
            "last_step": str(watch.allow(steps)),
            "stacks": str(self.stacks) if wants_more else None,
            "code": self.host.copy and str(self.host.copy),
            "is_patched": self.is_patched,
            "seed": self.request.seed,
            "kill_step": kill and kill.step,
            "kill_rank": kill and kill.rank,
        }
        variables = document.get("env", {}) | {DRILL: msgspec.json.encode(orders).decode()}
        if awaits_standby and variables.get(REHEARSE_AFTER) != "never":
            variables[REHEARSE_AFTER] = "0"
        submission = replace(self.submission, document=document | {"env": variables})
        async with self.host.run(submission, log) as job:
            await watch.follow(job, self.request.time_limit_s, self.host.patience_s)
            if wants_more and not watch.run.problem:
                await watch.await_warnings(job)
        watch.run.log = log.read_text(errors="replace").splitlines()[-MAX_LOG_LINES:]
        return watch.run


@dataclass
class _Watch:
    """Collects the observations of one run in ``run``, and decides when to kill a rank and when the run is over."""

    run: Run
    file: Path
    steps: int
    awaits_standby: bool
    wants_more: Callable[[Run], bool] | None
    _extra_until_s: float = math.inf
    _read_bytes: int = 0
    _standbys: list[object] = field(default_factory=list)
    _standbys_since_s: float = 0.0

    def allow(self, steps: int) -> Path:
        """Let the ranks go on up to a step, and return the file in which they find it."""
        self.steps, draft = steps, self.file.with_suffix(".draft")
        draft.write_text(str(steps))
        return draft.replace(self.file.with_suffix(".steps"))

    async def follow(self, job: Job, time_limit_s: float, patience_s: float) -> None:
        """Follow the run until its last step, its end or the time limit."""
        run, deadline_s = self.run, time.monotonic() + time_limit_s
        while True:
            status = await job.status()
            self._read()
            if run.killed_at_ns is None and status.job and not status.failures:
                if announced := status.job.get("protection"):
                    run.protection = convert(announced, Protection)
                self._kill_if_due(job, status.job, patience_s)
            run.restart_reason = next(iter(status.failures[1:]), run.restart_reason)
            run.warnings = status.warnings or run.warnings
            run.problem = self._failure(status)
            if not run.problem:
                run.finals = _finals(run.records, None if status.has_ended else self.steps)
            if run.problem or status.has_ended or run.told("outside"):
                return
            now_s = time.monotonic()
            if run.finals:
                self._extra_until_s = min(self._extra_until_s, now_s + EXTRA_SHARE * time_limit_s)
                if not (self.wants_more and self.wants_more(run)):
                    return
                run.finals = []
                self.allow(2 * self.steps)
            if now_s >= self._extra_until_s:
                return
            if now_s >= deadline_s:
                state = f" ({status.job['status']}: {status.job['reason']})" if status.job else ""
                run.problem = (
                    f"ran out of its {time_limit_s:g} s {self._where()}{state}. If it is slow and does not hang, raise "
                    "--time-limit."
                )
                return
            await asyncio.sleep(POLL_S)

    async def await_warnings(self, job: Job) -> None:
        """Give the job the time to compare the ranks' last steps, which may have outpaced its reports."""
        ends_s = time.monotonic() + REPORTS_S
        while (now_s := time.monotonic()) < ends_s and (status := await job.status()).job:
            self.run.warnings = status.warnings or self.run.warnings
            if all(worker["step"] >= self.run.steps - 1 for worker in status.job["workers"]):
                ends_s = min(ends_s, now_s + COMPARISON_S)
            await asyncio.sleep(POLL_S)

    def _read(self) -> None:
        with self.file.open("rb") as file:
            file.seek(self._read_bytes)
            for line in file.read().split(b"\n")[:-1]:
                self._read_bytes += len(line) + 1
                self.run.records.append(decode_json(line, type=Record))

    def _where(self) -> str:
        return f"after step {self.run.steps}" if self.run.steps else "before any optimizer step"

    def _failure(self, status: Status) -> str:
        # A launcher that is about to exit still has the script's last lines to print.
        is_ending = status.error and not status.has_ended
        if status.failures and self.run.killed_at_ns is None and not is_ending:
            return f"failed {self._where()}: {status.failures[0]}"
        return f"failed {self._where()}: {status.error}" if status.error and not is_ending else ""

    def _kill_if_due(self, job: Job, view: types.JobView, patience_s: float) -> None:
        run = self.run
        arrived = {record.rank: record for record in run.records if record.kind == "kill"}
        if run.kill is None or (victim := arrived.get(run.kill.rank)) is None:
            return
        has_saved = any(record.saves for record in arrived.values())
        is_announced = run.protection and not (has_saved and run.protection.loses == "everything")
        delay_s = SETTLE_S if is_announced and len(arrived) == victim.ranks else ARRIVAL_S
        if self.awaits_standby:
            delay_s = max(delay_s, self._standby_delay_s(view))
        waited_s = (time.time_ns() - max(record.at_ns for record in arrived.values())) / 1e9
        if waited_s < min(delay_s, patience_s) or not _is_alive(victim.pid):
            return
        run.killed_at_ns = time.time_ns()
        if run.kill.node:
            job.lose_node(
                next(worker["node"] for worker in view["workers"] if worker["rank"] == victim.rank)
            )
        with contextlib.suppress(ProcessLookupError):  # already killed with its node
            os.kill(victim.pid, signal.SIGKILL)

    def _standby_delay_s(self, view: types.JobView) -> float:
        """Return how long the standby processes are still worth waiting for, from the arrival at the kill."""
        standbys = [worker.get("standby") for worker in view["workers"]]
        states: list[object] = [
            standby and (standby["ready"], standby.get("rehearsal_pid"), standby.get("is_warm"))
            for standby in standbys
        ]
        if states != self._standbys:
            self._standbys, self._standbys_since_s = states, time.monotonic()
        is_busy = any(
            standby
            and (
                not standby["ready"]
                or (standby.get("rehearsal_pid") and not standby.get("is_warm"))
            )
            for standby in standbys
        )
        # The survivors learn only a little later that a process is warm.
        if is_busy or time.monotonic() - self._standbys_since_s < SETTLE_S:
            return STANDBY_S
        return 0 if all(standbys) else STANDBY_START_S


def _finals(records: list[Record], step: int | None) -> list[Record]:
    """Return the last record of each rank if all wait after ``step``, or with None have exited, or else an empty list."""
    if step is None:
        last = list(
            {record.rank: record for record in records if record.kind in ("step", "exit")}.values()
        )
    else:  # a process that came to the end before a restart does not count
        last = [
            record
            for record in records
            if record.kind == "end" and record.step >= step and _is_alive(record.pid)
        ]
    return (
        sorted(last, key=lambda record: record.rank) if last and len(last) >= last[0].ranks else []
    )


def _is_alive(pid: int) -> bool:
    return state_of(pid) not in ("", "Z", "X")
