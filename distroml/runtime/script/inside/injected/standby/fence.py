"""Interception of a standby process's first side effect, or first read of something that may change.

A standby process may import, compute, and read its own code. It waits at the gate before it writes, reads anything
else, looks up the other ranks, uses the network or a GPU, starts a process, or trains. Libraries may act outside the
run's folder while they are imported: they probe and fill caches, and a process that waited there would save no time.
"""

from __future__ import annotations

import functools
import os
import signal
import stat
import sys

from .. import callers
from ..hooks.wrappers import Builtin, wrap
from . import natives

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ..hooks.imports import Imports
    from .gate import Gate

BUDGET_S = 30
"""The CPU time that a standby process may use outside of imports."""
_SYSTEM = ("/proc/", "/sys/", "/dev/null", "/dev/urandom", "/dev/tty")
_SETTLED = ("/etc/", "/usr/", "/lib/", "/lib64/")
# Audit events: https://docs.python.org/3/library/audit_events.html
_CHANGES = {"os.chmod", "os.chown", "os.mkdir", "os.remove", "os.rmdir", "os.truncate", "os.utime"}
_MOVES = {"os.link", "os.rename", "os.symlink"}
_LISTINGS = {"os.listdir", "os.scandir"}
_FORKS = {"os.exec", "os.fork", "os.forkpty"}
_CONTACTS = {
    *("os.kill", "os.killpg", "os.posix_spawn", "os.system", "subprocess.Popen"),
    *("socket.bind", "socket.connect", "socket.sendmsg", "socket.sendto"),
    *("fcntl.flock", "fcntl.lockf", "sqlite3.connect"),
}
_EVENTS = {"open", *_CHANGES, *_MOVES, *_LISTINGS, *_FORKS, *_CONTACTS}
_UNSEEN = {
    "jax._src.distributed": ("initialize",),
    "multiprocessing.process": ("BaseProcess.start",),
    "multiprocessing.shared_memory": ("SharedMemory.__init__",),
    "pyarrow.fs": ("_resolve_filesystem_and_path",),
    "torch.autograd": ("_engine_run_backward",),
    "torch.distributed.distributed_c10d": ("init_process_group",),
    "torch.serialization": ("save",),
    **dict.fromkeys(natives.SERIALIZERS, ("save_file",)),
}
"""The functions that raise no audit event and before which a standby process waits, besides those of ``natives``."""
_USES_OF_A_LIST = (
    *("__add__", "__contains__", "__delitem__", "__eq__", "__getitem__", "__iadd__"),
    *("__iter__", "__len__", "__ne__", "__repr__", "__reversed__", "__setitem__"),
    *("append", "copy", "count", "extend", "index", "insert", "pop", "remove"),
)

_stat = os.stat


class _Arguments(list):  # type: ignore[type-arg]
    """``sys.argv`` with methods that can be replaced. Checkpoints that hold it get a plain list."""

    def __radd__(self, other: list[str]) -> list[str]:
        return other + list(self)

    def __reduce_ex__(self, protocol: object) -> Any:
        return list, (list(self),)


class Fence:
    """Hooks that block a standby process before its first side effect, until its worker releases it."""

    def __init__(self, gate: Gate, imports: Imports) -> None:
        self._gate, self._imports = gate, imports
        self._folder = os.getcwd() + os.sep
        self._code = {os.path.join(self._folder, path) for path in gate.orders["code"]}
        self._late = frozenset(gate.orders["late"])
        self._used_s = 0

    def install(self) -> None:
        for name in ("stat", "lstat", "access", "readlink"):
            self._watch_lookups(name)
        for name in ("__getitem__", "__setitem__", "__delitem__", "__iter__"):
            self._replace(type(os.environ), name, self._before_variable)
        if self._gate.orders["has_late_words"]:
            self._watch_arguments()
        for table in (_UNSEEN, natives.READERS, natives.WRITERS, natives.DATABASES):
            for module, names in table.items():
                self._imports.after(module, functools.partial(self._watch_calls, names))
        natives.watch_devices(self._imports, self._watch_calls)
        self._imports.after("torch.distributed.distributed_c10d", self._watch_group)
        signal.signal(signal.SIGVTALRM, self._on_second_used)
        signal.setitimer(signal.ITIMER_VIRTUAL, 1, 1)
        self._gate.on_open.append(lambda: signal.setitimer(signal.ITIMER_VIRTUAL, 0))

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS and self._gate.holds and not callers.is_classifying():
                self._on_event(event, arguments)

        sys.addaudithook(on_event)  # permanent, and a bound method would cost twice as much
        signal.signal(signal.SIGURG, self._on_release)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGURG])

    # --- files, processes, the network -------------------------------------------------------------------------

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _FORKS or event in _CONTACTS:
            if event in _FORKS or not (callers.is_importing() or callers.is_within("platform")):
                self._gate.wait(f"calls {event}")
            return
        for path in _paths(arguments[: 2 if event in _MOVES else 1]):
            if event in _LISTINGS:
                self._before_listing(path)
            elif event == "open" and not arguments[2] & natives.WRITING:
                self._before_reading(path)
            elif event == "os.mkdir" and _is_directory(path):
                self._gate.saw(path)
            else:
                self._before_writing(path)

    def _before_listing(self, path: str) -> None:
        if not (callers.is_in_environment(path + os.sep) or self._is_lookup_of_code()):
            self._gate.wait(f"lists {self._shown(path)}")

    def _before_reading(self, path: str) -> None:
        if callers.is_in_environment(path):
            return
        # Python checks whether the script itself is a zip file, and opens it, before any function runs.
        is_code = path in self._code or path.endswith(".py") or not any(callers.files())
        settled = path.startswith(_SETTLED) and not path.startswith(self._folder)
        if is_code or settled or _is_directory(path):
            self._gate.saw(path)
        elif not self._is_lookup_of_code():
            self._gate.wait(f"reads {self._shown(path)}")
        elif path.startswith(self._folder):
            self._gate.saw(path)

    def _before_writing(self, path: str) -> None:
        private = callers.is_importing() or callers.is_within("tempfile")
        if path.startswith(self._folder) or not private:
            self._gate.wait(f"writes {self._shown(path)}")
        else:
            self._gate.writes(path)

    def _is_lookup_of_code(self) -> bool:
        return callers.is_importing() or callers.is_within(
            "gettext", "importlib", "inspect", "linecache", "pkgutil", "platform"
        )

    def _shown(self, path: str) -> str:
        return path.replace(self._folder, "", 1)

    def _watch_lookups(self, name: str) -> None:
        lookup = getattr(os, name)
        setattr(os, name, Builtin(lookup, self._before_lookup))
        self._gate.on_open.append(lambda: setattr(os, name, lookup))

    def _before_lookup(self, look: Callable[..., Any], path: Any, *more: Any, **named: Any) -> Any:
        if self._gate.holds and not callers.is_classifying():
            for absolute_path in _paths([path]):
                self._before_reading(absolute_path)
        return look(path, *more, **named)

    # --- variables, libraries, time ----------------------------------------------------------------------------

    def _replace(self, owner: Any, name: str, around: Callable[..., Any]) -> None:
        self._gate.on_open.append(functools.partial(setattr, owner, name, getattr(owner, name)))
        wrap(owner, name, around)

    def _before_variable(self, use: Callable[..., Any], environ: Any, *arguments: Any) -> Any:
        if not arguments:
            if not callers.is_importing():  # torch copies all of them while it is imported
                self._gate.wait("reads its environment")
        elif isinstance(arguments[0], str) and arguments[0] in self._late:
            self._gate.wait(f"asks for {arguments[0]}")
        return use(environ, *arguments)

    def _watch_arguments(self) -> None:
        for name in _USES_OF_A_LIST:
            self._replace(_Arguments, name, self._before_argument)
        sys.argv = self._gate.arguments = _Arguments(sys.argv)

    def _before_argument(self, use: Callable[..., Any], words: Any, *arguments: Any) -> Any:
        is_own_name = use.__name__.endswith("etitem__") and arguments[0] == 0
        if not is_own_name and not callers.is_importing():
            self._gate.wait("reads its arguments")
        return use(words, *arguments)

    def _watch_calls(self, names: Iterable[str], module: Any) -> None:
        if self._gate.holds:
            natives.wrap_all(names, self._before_call, module)

    def _watch_group(self, c10d: Any) -> None:
        if self._gate.holds:
            wrap(c10d, "is_initialized", self._before_asking_for_group)

    def _before_asking_for_group(self, ask: Callable[[], bool]) -> bool:
        self._gate.refuse_preload()  # a library would keep the answer, and take itself for rank 0
        return ask()

    def _before_call(self, function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        self._gate.wait(f"calls {function.__name__}")
        return function(*arguments, **named)

    def _on_release(self, *_: object) -> None:
        self._gate.wait("is ready", run_ahead=False)

    def _on_second_used(self, *_: object) -> None:
        self._used_s += not callers.is_importing()
        if self._used_s >= BUDGET_S:
            self._gate.wait(f"computes for more than {BUDGET_S} s", run_ahead=False)


def _paths(arguments: Any) -> list[str]:
    """Return the arguments that are paths, made absolute, except system files and bytecode caches."""
    named = [
        value or "."
        for value in arguments
        if value is None or isinstance(value, (str, bytes, os.PathLike))
    ]
    paths = [os.path.abspath(os.fsdecode(path)) for path in named]
    return [
        path
        for path in paths
        if not (path + os.sep).startswith(_SYSTEM) and "/__pycache__" not in path
    ]


def _is_directory(path: str) -> bool:
    try:
        return stat.S_ISDIR(_stat(path).st_mode)
    except (OSError, ValueError):
        return False
