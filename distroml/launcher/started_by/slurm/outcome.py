"""Gives a task the exit code of its run, even if its own launcher is lost on the way.

``srun`` returns the worst exit code of its tasks, and many sites have it end all tasks when one fails. So where the run can
lose a launcher, the task keeps that in a child process, and outlives it.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable, Mapping
from dataclasses import replace

from distroml.launcher.cluster import Allotment
from distroml.launcher.console import FAILED_EXIT, say
from distroml.launcher.rendezvous.notes import Notes, Trail
from distroml.launcher.rendezvous.observer import has_finished
from distroml.launcher.rendezvous.options import options_of
from distroml.launcher.started_by.relay import signals_to
from distroml.runtime.script.worker.processes.descendants import die_with_parent
from distroml.spec.frameworks.torchrun import Line


def outlast(
    launch: Callable[[Line, Allotment], int],
    line: Line,
    allotment: Allotment,
    environ: Mapping[str, str],
) -> int:
    """Call ``launch`` in a child process, and return 0 if the run finishes, with or without that child."""
    trail = Trail()
    if line.node_rank == 0:
        Notes(environ, options_of(line)).success.remove()  # of an earlier command in the same step
    if (pid := os.fork()) == 0:
        _run_child(lambda: launch(line, replace(allotment, trail=trail)))
    with signals_to(pid, line.signals_to_handle):
        exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if exit_code < 0:
        say("this host's launcher was killed; its Slurm task stays until the run has ended")
    with signals_to(None, line.signals_to_handle):
        is_success = exit_code == 0 or has_finished(line, environ, trail.read())
    return 0 if is_success else max(exit_code, FAILED_EXIT)


def _run_child(launch: Callable[[], int]) -> None:
    exit_code = FAILED_EXIT
    try:
        die_with_parent()
        exit_code = launch()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(exit_code)
