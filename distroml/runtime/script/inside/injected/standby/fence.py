"""The policy that makes a standby process wait before its first side effect, or first read of something that may change.

A standby process may import, compute, and read its own code. It waits at the gate before it writes, reads anything
else, looks up the other ranks, uses the network or a GPU, starts a process, or trains. While libraries are imported, they
may look around, run programs and fill caches, since a process that waited there would save no time.

Safety does not depend on this policy, but on the guard. A process that waits in Python can go on where it is, while one
that the guard has stopped must be replaced.
"""

from __future__ import annotations

import functools
import os
import posix
import signal
import stat
import sys
import threading

from .. import callers
from ..hooks.table import STANDBY
from ..workdir import events
from . import natives
from .patches import Patches

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ..hooks.imports import Imports
    from .gate import Gate

BUDGET_S = 30
"""The CPU time that a standby process may use outside of imports."""
_SYSTEM = ("/proc/", "/sys/", "/dev/null", "/dev/urandom", "/dev/tty")
_SEARCHERS = ("gettext", "importlib", "inspect", "linecache", "pkgutil", "platform")
"""The standard modules that look for code."""
_SETTLED = ("/etc/", "/usr/", "/lib/", "/lib64/")
_CONTACTS = {
    "fcntl": ("flock", "lockf"),
    "os": ("kill", "killpg", "posix_spawn", "posix_spawnp"),
    "socket": ("socket.bind", "socket.connect", "socket.connect_ex", "socket.sendto"),
    "sqlite3": ("connect",),
}
"""The functions before which a standby process waits, unless a library calls them while it is imported."""
_CALLS = {
    "jax._src.distributed": ("initialize",),
    "multiprocessing.process": ("BaseProcess.start",),
    "multiprocessing.shared_memory": ("SharedMemory.__init__",),
    "os": ("execv", "execve", "fork", "forkpty"),
    "pyarrow.fs": ("_resolve_filesystem_and_path",),
    "torch.autograd": ("_engine_run_backward",),
}
"""The functions before which it always waits, besides those of ``natives``."""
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
        self._used_s, self._is_ending = 0, False
        self._patches = Patches(STANDBY)
        self._temporary: tuple[str, ...] = ()
        """What ``tempfile`` has made for this process, each with a final slash."""
        self._handlers = {signal.SIGVTALRM: self._on_second_used, signal.SIGURG: self._on_release}
        self._earlier_handlers: dict[signal.Signals, Any] = {}

    def install(self) -> None:
        imports = self._imports
        self._steer(os, ("stat", "lstat", "access", "readlink"), self._before_lookup)
        uses = "__getitem__", "__setitem__", "__delitem__", "__iter__"
        self._steer(type(os.environ), uses, self._before_variable)
        if self._gate.orders["has_late_words"]:
            self._steer(_Arguments, _USES_OF_A_LIST, self._before_argument)
            sys.argv = self._gate.arguments = _Arguments(sys.argv)
        for module, names in _CONTACTS.items():
            self._watch(module, names, functools.partial(self._before_contact, module))
        for module, calls in (*_CALLS.items(), *natives.READERS.items()):
            self._watch(module, calls, self._before_call)
        natives.watch_devices(imports, self._steer, self._before_call)
        self._watch(
            "torch.distributed.distributed_c10d", ["is_initialized"], self._before_asking_for_group
        )
        stream = events.subscribe(STANDBY, events.KINDS, self._on_event, steers=True, is_first=True)
        # Python 3.13 has bound these functions by name, and so has an earlier one if it has imported pathlib.
        for module, kind in (("glob", "_StringGlobber"), ("pathlib", "_NormalAccessor")):
            owner = getattr(sys.modules.get(module), kind, None)
            for name in ("stat", "lstat", "listdir", "scandir"):
                if getattr(owner, name, None) is getattr(posix, name):
                    self._patches.replace(owner, name, getattr(os, name))
        forget = STANDBY.note("standby-signals", "steers")
        self._gate.on_open += stream.cancel, self._patches.remove, self._end_signals, forget
        for number, handler in self._handlers.items():
            self._earlier_handlers[number] = signal.signal(number, handler)
        signal.setitimer(signal.ITIMER_VIRTUAL, 1, 1)

    def _watch(self, module: str, names: Iterable[str], around: Callable[..., Any]) -> None:
        self._imports.after(module, lambda found: self._steer(found, names, around))

    def _steer(self, owner: Any, names: Iterable[str], around: Callable[..., Any]) -> None:
        if self._gate.is_closed:
            self._patches.steer(owner, names, around)

    # --- files, processes, the network -------------------------------------------------------------------------

    def _on_event(self, event: events.Event) -> None:
        if not self._gate.holds or callers.is_classifying():
            return
        if event.kind == events.COMMAND:
            if not _is_probing():
                self._gate.wait(f"calls {event.name.replace('Popen.__init__', 'subprocess.Popen')}")
        elif event.kind == events.SAVE or (event.kind == events.LOAD and not _is_probing()):
            self._gate.wait(f"calls {event.function.__name__}")
        for path in _paths(filter(None, (event.source, event.path))):
            if event.kind == events.LIST:
                self._before_listing(path)
            elif event.kind == events.READ:
                self._before_reading(path)
            elif event.kind == events.MKDIR and _is_directory(path):
                self._gate.saw(path)
            elif event.kind in events.CHANGES and event.kind != events.COMMAND:
                self._before_writing(path)

    def _before_contact(
        self, module: str, function: Callable[..., Any], /, *arguments: Any, **named: Any
    ) -> Any:
        if self._gate.holds and not _is_probing():
            self._gate.wait(f"calls {module}.{function.__name__}")
        return function(*arguments, **named)

    def _before_listing(self, path: str) -> None:
        if callers.is_in_environment(path + os.sep):
            return
        if not self._is_lookup_of_code():
            self._gate.wait(f"lists {self._shown(path)}")
        elif not (callers.is_within(*_SEARCHERS) or self._gate.guard.places.is_lasting(path)):
            self._gate.saw(path + os.sep)  # a library may act on what it has found at its import

    def _before_reading(self, path: str) -> None:
        # An import of torch resolves the path of each module, and so looks at the same folders thousands of times.
        if self._gate.has_seen_folder(path) or callers.is_in_environment(path):
            return
        is_code = path in self._code or path.endswith(".py")
        settled = path.startswith(_SETTLED) and not path.startswith(self._folder)
        if is_code or settled or _is_directory(path):
            self._gate.saw(path)
        elif not self._is_lookup_of_code():
            self._gate.wait(f"reads {self._shown(path)}")
        elif path.startswith(self._folder):
            self._gate.saw(path)

    def _before_writing(self, path: str) -> None:
        if not path.startswith(self._folder) and self._is_private(path):
            self._gate.writes(path)
        else:
            self._gate.wait(f"writes {self._shown(path)}")

    def _is_private(self, path: str) -> bool:
        """Return whether a path is a temporary file of this process, or a cache that a library fills at its import."""
        with callers.Unseen():
            path, places = os.path.realpath(path), self._gate.guard.places
            is_new = not os.path.lexists(path)
        is_tempfiles = callers.is_within("tempfile")
        if is_tempfiles and (
            places.is_temporary(path) if is_new else path + os.sep in places.temporary
        ):
            self._temporary += (path + os.sep,) * is_new
            return True
        is_own = (path + os.sep).startswith(self._temporary) or places.is_lasting(path)
        is_own = is_own or (is_new and places.leads_to_cache(path))
        return is_own and (is_tempfiles or callers.is_importing())

    def _is_lookup_of_code(self) -> bool:
        return callers.is_importing() or callers.is_within(*_SEARCHERS)

    def _shown(self, path: str) -> str:
        return path.replace(self._folder, "", 1)

    def _before_lookup(self, look: Callable[..., Any], path: Any, *more: Any, **named: Any) -> Any:
        if self._gate.holds and not (callers.is_classifying() or callers.is_own_work()):
            for absolute_path in _paths([path]):
                self._before_reading(absolute_path)
        return look(path, *more, **named)

    # --- variables, libraries, time ----------------------------------------------------------------------------

    def _before_variable(self, use: Callable[..., Any], environ: Any, *arguments: Any) -> Any:
        if not arguments:
            if not callers.is_importing():  # torch copies all of them while it is imported
                self._gate.wait("reads its environment")
        elif isinstance(arguments[0], str) and arguments[0] in self._late:
            self._gate.wait(f"asks for {arguments[0]}")
        return use(environ, *arguments)

    def _before_argument(self, use: Callable[..., Any], words: Any, *arguments: Any) -> Any:
        is_own_name = use.__name__.endswith("etitem__") and arguments[0] == 0
        if not is_own_name and not callers.is_importing():
            self._gate.wait("reads its arguments")
        return use(words, *arguments)

    def _before_asking_for_group(self, ask: Callable[[], bool]) -> bool:
        self._gate.refuse_preload()  # a library would keep the answer, and take itself for rank 0
        return ask()

    def _before_call(self, function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        self._gate.wait(f"calls {'os.' * (function.__name__ in _CALLS['os'])}{function.__name__}")
        return function(*arguments, **named)

    def _on_release(self, *_: object) -> None:
        if self._is_ending:
            self._end_signals()
        else:
            self._gate.wait("is ready", run_ahead=False)

    def _end_signals(self) -> None:
        """Stop the timer and put the handlers back, unless the script has set its own."""
        self._is_ending = True
        if signal.getsignal(signal.SIGVTALRM) == self._on_second_used:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        if threading.current_thread() is threading.main_thread():
            for number, handler in self._handlers.items():
                if signal.getsignal(number) == handler:
                    signal.signal(number, signal.SIG_IGN)  # which drops one that is pending
                    signal.signal(number, self._earlier_handlers[number])
        elif signal.getsignal(signal.SIGURG) == self._on_release:
            # Only the main thread can do that.
            signal.raise_signal(signal.SIGURG)

    def _on_second_used(self, *_: object) -> None:
        self._used_s += not callers.is_importing()
        if self._used_s >= BUDGET_S:
            self._gate.wait(f"computes for more than {BUDGET_S} s", run_ahead=False)


def _is_probing() -> bool:
    return callers.is_importing() or callers.is_within("platform")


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
