"""Runs the planned tests in several processes, and stops them at the deadline."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from distroml.common.host.marked_processes import kill_marked
from tests.ci.planning import Group, Plan
from tests.ci.scheduling import Batch, Install, next_task
from tests.suite import record

CLOSING_S = 90.0
"""The time that is kept at the end for interrupting tests, and for the summary."""
GRACE_S = 40.0
"""The part of it that interrupted tests get to clean up."""
REQUIRED_CLOSING_S, REQUIRED_GRACE_S = 25.0, 10.0
"""The same for required tests. They are shorter, since a build that interrupts one has failed however it ends."""
POLL_S = 0.1
_MARK = "TESTS_CI_TASK"
"""The environment variable by which the processes of an interrupted task are found."""


@dataclass
class Results:
    entries: dict[str, record.Entry] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)
    """The failures that belong to no test, such as a crash of pytest."""


class Runner:
    """One build's runs of pytest and make. Each has a subfolder of ``folder`` for its output and its record."""

    def __init__(self, root: Path, folder: Path, options: Sequence[str]) -> None:
        self._root, self._folder, self._options = root, folder, options
        self._running: dict[subprocess.Popen[bytes], tuple[Batch | Install, Path]] = {}
        self._installed: set[str] = set()
        self._started = 0
        self.results = Results()

    def run(self, plan: Plan, end_s: float) -> None:
        """Run the required groups, and then the others that fit, so as to end by this time of the monotonic clock."""
        self._run(plan.required, plan.required_jobs, end_s - REQUIRED_CLOSING_S, REQUIRED_GRACE_S)
        self._run(plan.others, plan.jobs, end_s - CLOSING_S, GRACE_S)

    def _run(self, queue: list[Group], jobs: int, deadline_s: float, grace_s: float) -> None:
        try:
            while (left_s := deadline_s - time.monotonic()) > 0:
                tasks = [task for task, _ in self._running.values()]
                is_free = len(tasks) < jobs
                if is_free and (task := next_task(queue, tasks, self._installed, left_s)):
                    if isinstance(task, Batch):
                        queue = [group for group in queue if group not in task.groups]
                    self._start(task)
                elif not tasks:
                    break
                elif ended := self._wait(deadline_s):
                    task = self._finish(ended)
                    if isinstance(task, Install) and ended.returncode:
                        queue = [group for group in queue if task.target not in group.targets]
        finally:
            self._interrupt(grace_s)

    def _start(self, task: Batch | Install) -> None:
        self._started += 1
        folder = self._folder / str(self._started)
        folder.mkdir(parents=True)
        if isinstance(task, Install):
            command = ["make", "--no-print-directory", task.target]
        else:
            pytest = [sys.executable, "-m", "pytest", "-v", "--no-header", "--durations=3"]
            command = [*pytest, f"--record={folder / 'record'}", *self._options, *task.tests]
        with (folder / "output").open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=self._root,
                env={**os.environ, _MARK: str(folder)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._running[process] = task, folder

    def _wait(self, deadline_s: float) -> subprocess.Popen[bytes] | None:
        """Return a process that has ended, or None at the deadline."""
        while time.monotonic() < deadline_s:
            for process in self._running:
                if process.poll() is not None:
                    return process
            time.sleep(POLL_S)
        return None

    def _interrupt(self, grace_s: float) -> None:
        """End all tasks as Ctrl-C would, so that fixtures remove what they made, and kill what remains."""
        for process in [process for process in self._running if process.poll() is not None]:
            self._finish(process)
        # A test that fails from now on was cut short, and has shown nothing.
        earlier = {
            process: record.read(folder / "record")
            for process, (_, folder) in self._running.items()
        }
        for process in self._running:
            process.send_signal(signal.SIGINT)
        deadline_s = time.monotonic() + grace_s
        for process, entries in earlier.items():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline_s - time.monotonic()))
            process.kill()
            process.wait()
            _, folder = self._running.pop(process)
            kill_marked(folder, _MARK)
            later = record.read(folder / "record").items()
            unfailed = {test: entry for test, entry in later if entry.outcome != "failed"}
            self._keep(folder, unfailed | entries)

    def _finish(self, process: subprocess.Popen[bytes]) -> Batch | Install:
        task, folder = self._running.pop(process)
        entries = record.read(folder / "record")
        self._keep(folder, entries)
        if isinstance(task, Install) and not process.returncode:
            self._installed.add(task.target)
        elif process.returncode and all(entry.outcome != "failed" for entry in entries.values()):
            name = f"make {task.target}" if isinstance(task, Install) else "pytest"
            self.results.errors.append(
                f"{name} exited with {process.returncode}; see {folder / 'output'}"
            )
        return task

    def _keep(self, folder: Path, entries: dict[str, record.Entry]) -> None:
        print((folder / "output").read_text(errors="replace"), flush=True)
        self.results.entries |= entries
        record.append(record.machine_file(), entries.values())
