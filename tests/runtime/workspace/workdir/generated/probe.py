"""What a generated script imports: barriers, points of death, and a record of each state of its directory.

All of that lives outside of the directory. It needs only the standard library, so that scripts start fast.
"""

from __future__ import annotations

import fcntl
import marshal
import os
import signal
import stat
import threading
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    State = dict[str, tuple[str, bytes, int]]
    """By path: "file", "link" or "directory"; contents or target; time of modification."""

RANK = LOCAL_RANK = WORLD_SIZE = 0
_told: dict[str, Any] = {}
_counts = {"operation": 0, "step": 0}
_pipes: dict[str, int] = {}


def run(
    told: dict[str, Any], on_step: Callable[[], None], on_saved: Callable[[], None]
) -> NoReturn:
    global RANK, LOCAL_RANK, WORLD_SIZE
    RANK, nodes = told["rank"], told["nodes"]
    LOCAL_RANK, WORLD_SIZE = nodes[:RANK].count(nodes[RANK]), len(nodes)
    _told.update(told, node=nodes[RANK], on_step=on_step, on_saved=on_saved)
    threading.excepthook = lambda failure: _fail(failure.exc_value)
    try:
        with open(told["script"]) as file:
            exec(compile(file.read(), "train.py", "exec"), {"__name__": "__main__"})
    except Exception as error:
        _fail(error)
    report("points", _counts)
    os._exit(0)


def step() -> None:
    report("step", None)
    _told["on_step"]()


def saved() -> None:
    _told["on_saved"]()
    report("saved", None)


def compute(seconds: float) -> None:
    time.sleep(seconds * _told["pace"])


def barrier(group: str = "train") -> None:
    if RANK:
        os.write(_pipe(group, 0), b".")
        os.read(_pipe(group, RANK), 1)
        return
    for _ in range(1, WORLD_SIZE):
        os.read(_pipe(group, 0), 1)
    for rank in range(1, WORLD_SIZE):
        os.write(_pipe(group, rank), b".")


def do(operation: Callable[..., Any], *arguments: Any) -> Any:
    """One change of the directory, while no other thread or rank makes one."""
    with open(f"{_told['outside']}/lock", "ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        result = operation(*arguments)
        paths = [one for one in arguments if isinstance(one, str)]
        what = f"{operation.__name__} {' '.join(paths) or getattr(operation.__self__, 'name', '')}"
        report("state", (what, state_of(".")))
        point("operation")
    return result


def point(kind: str) -> None:
    _counts[kind] += 1
    if _told["death"][:3] == (RANK, kind, _counts[kind]):
        compute(_told["death"][3])
        report("death", None)
        os.kill(os.getpid(), signal.SIGKILL)


def report(kind: str, value: Any) -> None:
    with open(f"{_told['outside']}/record", "ab", 0) as file:
        file.write(marshal.dumps((kind, RANK, _told["node"], time.monotonic(), value)))


def state_of(root: str, below: str = "") -> State:
    found: State = {}
    for name in os.listdir(f"{root}/{below}"):
        path = below + name
        status = os.lstat(whole := f"{root}/{path}")
        if stat.S_ISDIR(status.st_mode):
            found[path] = "directory", b"", status.st_mtime_ns
            found |= state_of(root, f"{path}/")
        elif stat.S_ISLNK(status.st_mode):
            found[path] = "link", os.readlink(whole).encode(), status.st_mtime_ns
        else:
            with open(whole, "rb", 0) as file:
                found[path] = "file", file.read(), status.st_mtime_ns
    return found


def _pipe(group: str, rank: int) -> int:
    if (name := f"{group}-{rank}") not in _pipes:
        _pipes[name] = os.open(f"{_told['outside']}/{name}", os.O_RDWR)
    return _pipes[name]


def _fail(error: BaseException | None) -> NoReturn:
    report("error", f"{type(error).__name__}: {error}")
    os._exit(1)
