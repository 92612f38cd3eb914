"""Starts a launcher on this host, reads what its script says through ``pace``, and ends all that it has started."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from chaos.files.scripts import pace
from chaos.processes import MARK, NODE, marked, own_mark

PACKAGES, PRODUCT, TERMINAL, TICKET = "site-packages", "product", "terminal.txt", "ticket"
"""The installed packages and a mutant's copy of DistroML in a run's folder, and the files of ``pace`` in a play's."""
SILENCE_S = 180.0
"""The longest wait for the script's next point, for standby processes, or for processes to end."""
POLL_S = 0.005
FASTER_STARTS = "import atexit, gc\ngc.set_threshold(200_000)\natexit.register(gc.freeze)\n"
"""Most of a play's time goes into starting and ending Python with torch, and a quarter of that into collecting garbage.

Python does not flush a frozen file at its exit, so a script of the harness must close or flush what it writes.
"""


class Interrupted(Exception):
    """The harness is ending."""


class Hold(NamedTuple):
    """A line of ``pace.hold``."""

    rank: int
    pid: int
    step: int
    point: str
    path: str


def hold_in(line: str) -> Hold | None:
    if not line.startswith(f"{pace.WORD} "):
        return None
    _, rank, pid, step, point, path = line.split(" ", 5)
    return Hold(int(rank), int(pid), int(step), point, path)


def launch(
    command: Sequence[str | Path], work: Path, own: Path, variables: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    """Start a command in the folder ``work``, without this machine's settings for DistroML, Python and Slurm.

    Args:
        own: the play's folder, which gets the output and the home directory, and marks the processes.
        variables: additions to the environment.
    """
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("DISTROML_", "PET_", "PYTHON", "SLURM_", "XDG_"))
    }
    environ = inherited | {
        MARK: own_mark(),
        NODE: str(own),
        pace.TERMINAL: str(own / TERMINAL),
        pace.TICKET: str(own / TICKET),
        "HOME": str(own / "home"),
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
    }
    (own / "home").mkdir(exist_ok=True)
    (own / TICKET).touch()
    with (own / TERMINAL).open("ab") as terminal:
        return subprocess.Popen(
            command,
            cwd=work,
            env=environ | dict(variables),
            stdin=subprocess.DEVNULL,
            stdout=terminal,
            stderr=terminal,
            start_new_session=True,
            umask=0o022,
        )


def release(own: Path) -> None:
    """Let rank 0 go on from the point at which it waits."""
    with (own / TICKET).open("ab") as ticket:
        ticket.write(b".")


def kill_all(launcher: subprocess.Popen[bytes], own: Path) -> None:
    """Kill a launcher and every process that the play in ``own`` has started, and wait until they are gone."""
    launcher.kill()
    launcher.wait()
    ends_s = time.monotonic() + SILENCE_S
    while time.monotonic() < ends_s and [
        process.kill() for process in marked(own_mark()) if process.node == str(own)
    ]:
        time.sleep(POLL_S)
