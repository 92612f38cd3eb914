"""``python -m ... MODULE ...``: imports these once, and forks a script for each line of its input."""

from __future__ import annotations

import gc
import importlib
import json
import os
import select
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from distroml.runtime.script.inside import fronts
from distroml.runtime.script.inside.injected import line
from tests.runtime.script.inside.restore.replay import traps
from tests.scripts.gloo_exit import keep_destroyed_groups

REAP_S = 0.005


def _serve() -> dict[str, Any]:
    """Returns in each child."""
    folders: dict[int, str] = {}

    def reap() -> None:
        for pid, folder in list(folders.items()):
            with suppress(ChildProcessError):
                ended, status = os.waitpid(pid, os.WNOHANG)
                if ended:
                    del folders[pid]
                    os.symlink(str(os.waitstatus_to_exitcode(status)), Path(folder, f"exit {pid}"))

    while True:
        reap()
        # Not on SIGCHLD: Python runs no handler for a signal that comes just before it blocks in a read.
        if not select.select([sys.stdin], [], [], REAP_S)[0]:
            continue
        if not (line := sys.stdin.readline()):
            os._exit(0)
        request: dict[str, Any] = json.loads(line)
        if (pid := os.fork()) == 0:
            return request
        folders[pid] = request["control"]
        os.write(1, b"%d\n" % pid)


def _run(request: dict[str, Any]) -> None:
    log = os.open(Path(request["control"], "log"), os.O_WRONLY | os.O_APPEND)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.environ.update(request["environ"])
    os.chdir(request["folder"])
    keep_destroyed_groups()  # a script that has fallen back uses torch's groups too
    if request["in_place"]:
        os.environ[line.IN_PLACE] = "1"
        traps.install()
        fronts.install()
    sys.argv = request["argv"]
    sys.path.insert(0, str(Path(sys.argv[0]).parent))
    # Not runpy, which clears the script's globals before the exit handlers run.
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__file__ = sys.argv[0]
    exec(compile(Path(sys.argv[0]).read_text(), sys.argv[0], "exec"), vars(main))


if __name__ == "__main__":
    for name in (
        "torch._dynamo",
        "distroml.runtime.script.inside.fronts.frameworks.installing",
        *sys.argv[1:],
    ):
        importlib.import_module(name)
    gc.freeze()
    _self = sys.modules[__name__]
    _run(_serve())
