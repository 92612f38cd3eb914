"""The life of one Slurm task: it meets its neighbours, completes its command line, and launches or waits."""

from __future__ import annotations

import contextlib
import glob
import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from distroml.common.host import slurm
from distroml.errors import DistroMLError
from distroml.launcher.cluster import KEY_VARIABLE, Allotment, OtherCommands
from distroml.launcher.console import say, tell
from distroml.launcher.rendezvous.transport.keys import shared_key
from distroml.launcher.started_by.relay import signals_to
from distroml.launcher.started_by.slurm import neighbours, outcome, plan
from distroml.launcher.started_by.slurm.plan import Layout, Task
from distroml.launcher.started_by.slurm.step import Step
from distroml.node.config.own_entry import addresses_of
from distroml.spec.frameworks.torchrun import Line

Launch = Callable[[Line, Allotment], int]
"""A function that runs a command line, and returns its exit code."""

_DEVICES: Final = ("/dev/nvidia[0-9]*", "/dev/dri/renderD*")
_APART: Final = "the Slurm tasks have different commands or folders, so each runs by itself; --nnodes makes them one run"


class SlurmTask:
    """This process as a task of ``step``. ``arguments`` are the words from which ``line`` was parsed."""

    def __init__(
        self, line: Line, arguments: Sequence[str], step: Step, environ: Mapping[str, str]
    ) -> None:
        self._line, self._step, self._environ = line, step, environ
        self._own = Task(
            local_index=step.local_index,
            command=hashlib.sha256(ascii([os.getcwd(), *arguments]).encode()).hexdigest(),
            environ=dict(environ),
            cpus=tuple(sorted(os.sched_getaffinity(0))),
            # Unlike opening a device, this asks the cgroup without waking the GPU.
            devices=tuple(
                path
                for pattern in _DEVICES
                for path in sorted(glob.glob(pattern))
                if os.access(path, os.R_OK | os.W_OK)
            ),
        )

    def run(self, launch: Launch) -> int:
        """Play this task's part, and return its exit code.

        Raises:
            DistroMLError: the options do not fit the step, or the tasks cannot meet.
        """
        line, step = self._line, self._step
        if plan.is_complete(line) or plan.meets_within_host(line, step):
            return self._run_complete_line(launch)
        if step.local_index > 0:
            connection = neighbours.hand_over(step, self._own)
            with signals_to(None, line.signals_to_handle):  # Slurm signals the first task too
                verdict = neighbours.await_verdict(connection)
            return verdict if isinstance(verdict, int) else self._run_alone(verdict, launch)
        others = neighbours.Neighbours(step, self._own)
        layout = plan.layout_of(plan.with_gpus_counted(line, step), step, others.tasks)
        if layout is Layout.PER_HOST:
            try:
                exit_code = self._run_in(layout, others.tasks, launch)
            except OtherCommands:
                layout = Layout.APART
            else:
                others.dismiss(exit_code)
                return exit_code
        others.dismiss(layout)
        return self._run_alone(layout, launch)

    def _run_complete_line(self, launch: Launch) -> int:
        line = plan.with_node_rank(self._line, self._step)
        if line.standalone or (line.nnodes[1] == 1 and not plan.spares_of(line)):
            return launch(line, Allotment())
        launchers = sum(self._step.tasks)
        allotment = Allotment(shares_output=launchers > 1, may_lose_host=launchers > line.nnodes[0])
        return self._launch(self._with_key(line), allotment, launch)

    def _run_alone(self, layout: Layout, launch: Launch) -> int:
        """Be a launcher for this task only."""
        if layout is Layout.PER_TASK:
            with contextlib.suppress(OtherCommands):
                return self._run_in(layout, [self._own], launch)
        if self._step.host_index == self._step.local_index == 0:
            say(_APART)
        return launch(self._line, Allotment())

    def _run_in(self, layout: Layout, tasks: Sequence[Task], launch: Launch) -> int:
        step = self._step
        launchers = plan.count_launchers(step, layout)
        address = self._first_address() if launchers > 1 else ""
        line = plan.completed(plan.with_gpus_counted(self._line, step), step, layout, address)
        if plan.launcher_index(step, layout) == 0:
            tell(plan.summary(line, step, layout))
        allotment = Allotment(
            aliases=plan.aliases(line, step, layout),
            command=self._own.command if plan.is_inferred(line) else "",
            has_all_hosts=True,
            shares_output=True,
            may_lose_host=launchers > line.nnodes[0],
        )
        if len(tasks) > 1:
            variables = [plan.own_variables(task, self._own) for task in tasks]
            allotment = replace(allotment, variables=variables, cpus=[task.cpus for task in tasks])
            with contextlib.suppress(OSError):  # the node should not compete with rank 0 alone
                os.sched_setaffinity(0, {cpu for task in tasks for cpu in task.cpus})
        return self._launch(self._with_key(line) if launchers > 1 else line, allotment, launch)

    def _launch(self, line: Line, allotment: Allotment, launch: Launch) -> int:
        if allotment.may_lose_host:
            return outcome.outlast(launch, line, allotment, self._environ)
        return launch(line, allotment)

    def _with_key(self, line: Line) -> Line:
        extra = line.extra
        if self._environ.get(KEY_VARIABLE, "").strip() or extra.get("key_file") or extra.get("insecure"):  # fmt: skip
            return line
        return replace(line, extra={**extra, "key_file": str(shared_key())})

    def _first_address(self) -> str:
        """Return the name of the step's first host or, if only Slurm knows that name, its address."""
        name = self._step.first_host
        if not addresses_of(name):
            with contextlib.suppress(DistroMLError):  # the rendezvous says that it does not resolve
                return slurm.address_of(name, self._environ)
        return name
