"""Finds the ways by which a discarded step could reach a service or a file later, or unnoticed."""

from __future__ import annotations

import _thread
import contextlib
import functools
import os
import posix
import stat
import sys
import threading

from .... import callers
from ....hooks.table import REHEARSAL
from ....line import obstacle
from ...guard.places import SHARED_MEMORY
from ..descriptors import STANDARD, descriptors
from ..threads import other_frames
from .contacts import SENDS, outside_address, packages_on, shown
from .trackers import TRACKERS, can_hold_back, is_thread_of_wandb

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from ....hooks.imports import Imports
    from ....hooks.wrappers import Call
    from ....line import Named
    from ..descriptors import Descriptor
    from ..stay import Stay

_DATABASES = (b"SQLite format 3\0", b"\x89HDF")
_HELPERS = (b".resource_tracker", b"compile_worker", b"torch_shm_manager", b"distroml.runtime.")
"""Parts of the commands of child processes that get nothing of a step's results."""
_LOADER_NAME = b"pt_data_worker"


class Obstacles:
    """The watch on a rank that trains."""

    def __init__(self, stay: Stay, imports: Imports) -> None:
        self._stay = stay
        self._talkers: dict[threading.Thread, Any] = {}
        """The threads in the background that have used a connection, each with the outside address, or None."""
        self._harmless: set[int] = set()
        """The pids of the child processes that are known to be no obstacle."""
        self._harmless_pipes: set[str] = set()
        imports.after(
            "multiprocessing.process",
            lambda module: REHEARSAL.observe(module.BaseProcess, "start", after=self._started),
        )
        for module, names in SENDS.items():
            imports.after(module, functools.partial(self._watch_sends, names))

    def _watch_sends(self, names: tuple[str, ...], module: Any) -> None:
        for kind, _, name in (dotted.partition(".") for dotted in names):
            REHEARSAL.observe(getattr(module, kind), name, functools.partial(self._talks, name))

    def _talks(self, method: str, call: Call) -> None:
        """Note that the calling thread sends. The training thread is stopped when it does so in the sandbox."""
        if _thread.get_ident() == threading.main_thread().ident:
            return
        thread = threading.current_thread()
        if thread not in self._talkers and not callers.is_own_work():
            if callers.is_runtime_thread(sys._getframe()) or is_thread_of_wandb(sys._getframe()):
                self._talkers[thread] = None
            elif not callers.is_runtime() and (
                found := outside_address(method, call.arguments[0], call.arguments[1:])
            ):
                self._talkers[thread] = found

    def find(self) -> Named | None:
        """Return the first obstacle, if any."""
        with callers.Unseen():
            writing = [item for item in descriptors() if item.writes]
            return self._of_threads() or self._of_children(writing) or self._of_files(writing)

    def _started(self, call: Call) -> None:
        loaders = ("/torch/utils/data/", "/torchdata/")
        if callers.is_runtime() or any(
            part in path for path in callers.files() for part in loaders
        ):
            self._harmless.add(call.arguments[0].pid)

    def _of_threads(self) -> Named | None:
        for ended in [thread for thread in self._talkers.copy() if not thread.is_alive()]:
            self._talkers.pop(ended, None)
        frames = other_frames()
        frames.pop(threading.main_thread().ident or 0, None)
        packages = {name for frame in frames.values() for name in packages_on(frame)}
        # An idle thread of a tracker may show nothing but an event loop or a pool.
        packages.update(
            type(thread).__module__.partition(".")[0] for thread in threading.enumerate()
        )
        if getattr(getattr(sys.modules.get("wandb"), "run", None), "disabled", True) is False:
            packages.add("wandb")
        for name in sorted(packages.intersection(TRACKERS)):
            if not can_hold_back(name):
                return obstacle("tracker-runs", tracker=TRACKERS[name])
        for thread, address in self._talkers.copy().items():
            if address:
                return obstacle("talking-thread", thread=thread.name, address=shown(address))
        return None

    def _of_children(self, writing: list[Descriptor]) -> Named | None:
        standard = {item.place for item in writing if item.number in STANDARD}
        pipes = {item.place for item in writing if stat.S_ISFIFO(item.status.st_mode)} - standard
        if pipes == self._harmless_pipes:  # the search reads a file for each thread
            return None
        known, children = self._harmless.copy(), _children(os.getpid())
        for pid in children:
            if pid in self._harmless:
                continue
            with contextlib.suppress(OSError):  # it has ended
                command, name = _read(f"/proc/{pid}/cmdline"), _read(f"/proc/{pid}/comm").strip()
                command = b"" if command == _read("/proc/self/cmdline") else command  # a fork
                if b"multiprocessing.forkserver" in command and _parent_of(pid) == os.getpid():
                    children += _children(pid)
                elif name == _LOADER_NAME or any(part in command for part in _HELPERS):
                    self._harmless.add(pid)
                elif _reads(pid, pipes):
                    return obstacle("fed-process", process=os.fsdecode(name))
        self._harmless -= known - set(children)
        self._harmless_pipes = pipes
        return None

    def _of_files(self, writing: list[Descriptor]) -> Named | None:
        for item in writing:
            if not (item.is_named_file and item.flags & os.O_RDWR):
                continue
            if item.place.startswith(SHARED_MEMORY + os.sep) or self._stay.passes(item.place):
                continue
            with contextlib.suppress(OSError):
                if posix.pread(item.number, 16, 0).startswith(_DATABASES):
                    return obstacle("open-database", path=item.place)
                if _is_mapped(item.place):
                    return obstacle("mapped-file", path=item.place)
        return None


def _children(pid: int) -> list[int]:
    tasks = f"/proc/{pid}/task"
    if not os.path.exists(f"{tasks}/{pid}/children"):  # not every kernel has the list
        pids = map(int, filter(str.isdigit, os.listdir("/proc")))
        return [other for other in pids if _parent_of(other) == pid]
    found: list[int] = []
    for task in os.listdir(tasks):
        with contextlib.suppress(OSError):
            found += map(int, _read(f"{tasks}/{task}/children").split())
    return found


def _parent_of(pid: int) -> int:
    """Return the pid of a process's parent, or 0 if the process is gone."""
    try:
        return int(_read(f"/proc/{pid}/stat").rpartition(b")")[2].split()[1])
    except (OSError, IndexError):
        return 0


def _reads(pid: int, pipes: set[str]) -> bool:
    """Return whether a process has the reading end of one of these pipes."""
    for name in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):
            link = f"/proc/{pid}/fd/{name}"
            if os.readlink(link) in pipes and os.lstat(link).st_mode & stat.S_IRUSR:
                return True
    return False


def _is_mapped(path: str) -> bool:
    lines = _read("/proc/self/maps").splitlines()
    return any(b" rw-s " in line and line.endswith(os.fsencode(path)) for line in lines)


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read()
