"""Gives a task the exit code of its run, even if its own launcher is lost on the way.

``srun`` returns the worst exit code of its tasks, and many sites have it end all tasks when one fails. So where the run can
lose a launcher, the task keeps that in a child process, and outlives it.
"""

from __future__ import annotations

import os
import socket
import time
import traceback
from collections.abc import Callable, Mapping
from typing import Final

from distroml.launcher.console import FAILED_EXIT, say
from distroml.launcher.rendezvous.messages import Peer
from distroml.launcher.rendezvous.notes import Notes
from distroml.launcher.rendezvous.options import options_of
from distroml.launcher.started_by.relay import signals_to
from distroml.runtime.script.worker.processes.descendants import die_with_parent
from distroml.spec.frameworks.torchrun import Line

POLL_S: Final = 1.0
SILENCE_S: Final = 5.0
"""How long no launcher may answer before the run counts as over. The survivors need a moment to note their addresses."""


def outlast(launch: Callable[[], int], line: Line, environ: Mapping[str, str]) -> int:
    """Call ``launch`` in a child process, and return 0 if the run finishes, with or without that child."""
    notes = Notes(environ, options_of(line))
    if line.node_rank == 0:
        notes.success.remove()  # of an earlier command in the same step
    if (pid := os.fork()) == 0:
        _run_child(launch)
    with signals_to(pid, line.signals_to_handle):
        exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if exit_code < 0:
        say("this host's launcher was killed; its Slurm task stays until the run has ended")
    with signals_to(None, line.signals_to_handle):
        return 0 if exit_code == 0 or _finishes(notes) else max(exit_code, FAILED_EXIT)


def _run_child(launch: Callable[[], int]) -> None:
    exit_code = FAILED_EXIT
    try:
        die_with_parent()
        exit_code = launch()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(exit_code)


def _finishes(notes: Notes) -> bool:
    """Wait while any of the run's launchers answers, and return whether one has noted that the run has finished."""
    answered_s = time.monotonic()
    while not notes.success.exists():
        run = notes.voters.read()
        if run is None or time.monotonic() - answered_s > SILENCE_S:
            return notes.success.exists()
        if any(map(_answers, {*run.voters, *notes.contacts.read()})):
            answered_s = time.monotonic()
        time.sleep(POLL_S)
    return True


def _answers(peer: Peer) -> bool:
    try:
        socket.create_connection((peer.address, peer.port), POLL_S).close()
    except OSError:
        return False
    return True
