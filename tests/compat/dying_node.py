"""``python -m tests.compat.dying_node ...``: a node that is killed in the middle of its start, each time a step later.

Opening a data directory is a row of steps that change the disk. The first process dies right before the first of them,
the next one before the second, and so on, until one comes to serve; it is killed too. Then this ends, and its last line
of output is the number of the others. They are forks of one process, since starting Python takes longer than all else.
"""

from __future__ import annotations

import functools
import itertools
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

from distroml import __version__
from distroml.http.app import _description
from distroml.node import main as node

SERVES = b": API http"
"""In the line that a node logs once all of it has started."""
MOST_STEPS = 200
STEPS = ("fsync", "fdatasync", "ftruncate", "open", "replace", "rename", "unlink", "write")
"""Calls that may change what the next process finds."""


def _deadly(call: Callable[..., Any], steps: itertools.count[int], last: int) -> Callable[..., Any]:
    @functools.wraps(call)
    def step(*args: Any, **kwargs: Any) -> Any:
        if next(steps) == last:
            os.kill(os.getpid(), signal.SIGKILL)
        return call(*args, **kwargs)

    return step


def _serves(last: int) -> bool:
    """Whether a node that dies at its step ``last`` has served before."""
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.dup2(writing, sys.stderr.fileno())
        steps = itertools.count(1)
        for name in STEPS:
            setattr(os, name, _deadly(getattr(os, name), steps, last))
        node()
        os._exit(0)
    os.close(writing)
    served = False
    with os.fdopen(reading, "rb") as said:
        for line in said:
            sys.stderr.buffer.write(line)
            if SERVES in line:
                served = True
                os.kill(pid, signal.SIGKILL)
    _, status = os.waitpid(pid, 0)
    if os.waitstatus_to_exitcode(status) != -signal.SIGKILL:
        sys.exit("the node ended by itself")
    return served


def main() -> None:
    """The process."""
    _description(__version__)  # most of the CPU time of a start, and no step of it
    deaths = next(deaths for deaths in range(MOST_STEPS) if _serves(deaths + 1))
    print(deaths)


if __name__ == "__main__":
    main()
