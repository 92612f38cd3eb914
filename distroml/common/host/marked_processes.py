"""Killing of processes by an inherited environment variable, even after they were reparented."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Collection
from pathlib import Path

from distroml.common.host.process_tree import CLEANER_GRACE_S, cleaner_of

MARK = "DISTROML_PROGRAM"
"""The variable that marks every process of a script. Its value is a directory unique to one start of the script."""
LAUNCHER = "DISTROML_LAUNCHER"
"""The variable that marks every process below ``distroml-run``. Its value is that launcher's private directory."""
FINISHED = "finished-"
"""The prefix of a file in that directory for each start of a script that has succeeded and left processes running."""


def finished_starts(private: Path) -> list[str]:
    """Return the starts that a launcher's directory lists as ``FINISHED``, for ``kill_marked``."""
    return [file.name.removeprefix(FINISHED) for file in private.glob(f"{FINISHED}*")]


def kill_marked(
    directory: Path, variable: str = MARK, waited_s: float = 0.0, but_for: Collection[str] = ()
) -> list[int]:
    """Kill all processes whose ``variable`` names ``directory`` or a path in it, and return their pids.

    This does not wait for the processes to exit. Those that free shared memory are listed, but left to exit by
    themselves, until a caller that repeats this has ``waited_s`` long enough.

    Args:
        but_for: the starts of scripts whose processes are left alone, each by the name of its ``MARK`` directory.
    """
    if sys.platform != "linux":  # no script has run here
        return []
    mark = os.fsencode(f"{variable}={directory}/")
    own, spared = os.fsencode(f"{MARK}="), set(map(os.fsencode, but_for))
    killed = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            variables = Path(f"/proc/{name}/environ").read_bytes().split(b"\0")
            if spared & {os.path.basename(entry) for entry in variables if entry.startswith(own)}:
                continue
            if any((entry + b"/").startswith(mark) for entry in variables):
                is_spared = waited_s < CLEANER_GRACE_S and cleaner_of(int(name))
                os.kill(int(name), signal.SIGCONT if is_spared else signal.SIGKILL)
                killed.append(int(name))
    return killed
