"""The point where a standby process blocks until its worker releases it. ``fence`` decides when."""

from __future__ import annotations

import contextlib
import json
import os
import posix
import select
import shutil
import signal
import stat
import sys
import threading

from .. import callers, streams
from ..line import GATE, HELD_ERRORS, HELD_OUTPUT, IMPORTS, LAUNCHER, ORDERS
from .guard import policy
from .guard.link import Guard, NoGuard
from .harmless import Screen

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import Any

    from ..hooks.imports import Imports
    from ..line import Line

POLL_S = 1.0
MAX_REFUSED = 3
"""The number of refused preloads after which a standby process preloads nothing, since each costs a new start."""
PRELOAD_TIMEOUT_S = 60.0
"""How long another thread waits for a running preload before it opens the gate. The preload may be waiting for it."""
_REFUSED = "DISTROML_REFUSED_IMPORTS"
"""The variable with the number of refused preloads, whose modules a file of the same name lists."""

_SETTINGS: dict[str, Callable[[Any], object]] = {
    "random": lambda random: random.getstate(),
    "numpy.random": lambda random: (bytes(random.get_state()[1]), random.get_state()[2:]),
    "torch": lambda torch: (torch.get_rng_state().tolist(), torch.get_default_dtype()),
}

_stat = os.stat  # the fence replaces it


class Gate:
    """A one-shot gate that blocks a standby process until its worker releases it.

    Args:
        descriptor: a pipe that delivers the generation's environment variables and extra arguments. It is closed
            without data if the process is not needed.
    """

    def __init__(self, directory: str, descriptor: int, line: Line, imports: Imports) -> None:
        self._directory, self._descriptor = directory, descriptor
        self._line, self._imports = line, imports
        with open(os.path.join(directory, ORDERS), "rb") as file:
            self.orders = json.load(file)
        """The worker's settings, with the fields of ``processes.program.StandbyOrders``."""
        self.on_open: list[Callable[[], object]] = []
        self.on_release: list[Callable[[], object]] = []
        """Callbacks that run after ``on_open``, once the generation's environment variables are set."""
        self.edited_code: Callable[[], list[str]] = list
        """Returns the imported files whose contents have changed, which their sizes and times may not show."""
        self.arguments = sys.argv
        """The list to which the command's extra arguments are appended on release."""
        self._refused_count = int(os.environ.pop(_REFUSED, 0))
        if self._refused_count:
            with open(os.path.join(directory, _REFUSED)) as file:
                imports.leave_out(file.read().split())
            with contextlib.suppress(ChildProcessError):
                while True:  # the last interpreter's guard, and the children that it has killed
                    os.wait()
        imports.leave_out(self.orders["left_out"])
        self.guard = Guard(directory)
        self._screen: Screen | None = None
        """What stands in for the guard, if there is none."""
        self._notes: int = self.orders["imports"]
        self._environment, self._folder = dict(os.environ), os.getcwd()
        self._seen: dict[str, object] = {}
        self.is_closed = True
        self._ran_ahead = False
        self._turn, self._preloading = threading.Lock(), threading.Lock()
        self._preload: tuple[str, int] | None = None
        """The module that the main thread is preloading, and the number of modules before it."""
        self._own = threading.local()

    def close(self) -> None:
        """Put this process under its guard. If there is none, it waits before the first line of the user's code."""
        try:
            self.guard.attach(
                policy.STANDBY, gate=self._descriptor, has_input=self.orders["has_input"]
            )
        except NoGuard as reason:
            self._line.tell("Unguarded", str(reason))
            self._screen = Screen(self.refuse_preload)
        if self._screen is not None or not self.orders["runs_script"]:
            self._wait_before_script()

    @property
    def holds(self) -> bool:
        """Whether the calling thread must wait at the gate. The gate's own operations are exempt."""
        return self.is_closed and not getattr(self._own, "busy", False)

    def saw(self, path: str) -> None:
        """Record that the script has accessed a file. If it changes before the release, the script restarts."""
        if path not in self._seen:
            self._seen[path] = _signature(path)

    def has_seen_folder(self, path: str) -> bool:
        return self._seen.get(path) is True

    def writes(self, path: str) -> None:
        """Exempt a private file that this process writes, such as a generated module, from the change check."""
        self._seen.pop(path, None)

    def wait(self, before: str, *, run_ahead: bool = True) -> None:
        """Block until the standby process is released as a rank. ``before`` describes what it was about to do.

        With ``run_ahead``, the main thread preloads the running script's imports while it waits.
        """
        if not self.holds:
            return
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and self._preloading.locked():
            if not run_ahead:  # a signal's handler; the preloading notices a release itself
                return
            self.refuse_preload()
        if run_ahead and is_main and not self._ran_ahead and not callers.is_importing():
            self._ran_ahead = True
            with self._preloading:
                self._import_while_waiting(before)
        self._own.busy = True
        with self._turn:
            if self.is_closed:
                self._line.tell("Waits", before[:200])
                self._is_released(None)
                if not is_main and self._preloading.acquire(timeout=PRELOAD_TIMEOUT_S):
                    self._preloading.release()
                if self._is_released(0) & select.POLLIN:  # or it is not needed, and exits
                    self.guard.release()
                self._open(*self._released())

    def refuse_preload(self) -> None:
        """If this thread is preloading a module, start the standby process again, and leave that module out.

        A module that uses a GPU, for example, must be imported after the script has chosen one. Half an import cannot be
        undone.
        """
        if self._preload is None or not self.holds:
            return
        if threading.current_thread() is not threading.main_thread():
            return
        name, count = self._preload
        self._own.busy = True
        command = self.orders["command"]
        variables = {GATE: str(self._descriptor), _REFUSED: str(self._refused_count + 1)}
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG])
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
            with open(os.path.join(self._directory, _REFUSED), "a") as file:
                print(name, *list(sys.modules)[count:], file=file)
            for held in (HELD_OUTPUT, HELD_ERRORS):
                with contextlib.suppress(FileNotFoundError):
                    os.truncate(os.path.join(self._directory, held), 0)
            os.unlink(os.path.join(self._directory, IMPORTS))
            os.chdir(self._folder)
            self.guard.changed_files()  # the new interpreter begins anew
            self.guard.allow_restart()
            os.execvpe(command[0], command, {**self._environment, **variables})
        finally:
            os._exit(1)

    def _wait_before_script(self) -> None:
        """Wait when the first module that is not Python's own begins to run. Only then is ``sys.path`` the script's."""
        earlier = sys.getprofile()

        def on_call(frame: FrameType, event: str, _: object) -> None:
            path, name = frame.f_code.co_filename, frame.f_globals.get("__name__")
            if event != "call" or frame.f_code.co_name != "<module>":
                return
            is_generated = path.startswith("<") or callers.is_own_file(path)
            if name == "__main__" or not (is_generated or callers.is_standard(path)):
                sys.setprofile(earlier)
                self.saw(os.path.abspath(path))
                self.wait("begins")

        sys.setprofile(on_call)

    def _import_while_waiting(self, before: str) -> None:
        """Import what the running script imports, now and later, until the release."""
        notes, done_bytes = self._notes, -1
        while self._refused_count < MAX_REFUSED and not self._is_released(
            0 if done_bytes < 0 else POLL_S
        ):
            size_bytes = os.fstat(notes).st_size
            if size_bytes != done_bytes:
                done_bytes = size_bytes
                self._imports.run_ahead(
                    os.pread(notes, size_bytes, 0), lambda: not self._is_released(0), self._watched
                )
                self._line.tell("Waits", before[:200])

    @contextlib.contextmanager
    def _watched(self, name: str) -> Iterator[None]:
        """Refuse the preload in the block if it changes something that the script may set before its own import."""
        if self._screen is not None and not self._screen.allows(name):
            raise ImportError(f"{name} is not known to be harmless")
        before = _settings()
        self._preload = name, len(sys.modules)
        self.guard.preloads(name)
        screens: list[Any] = [self._screen] if self._screen else []
        sys.meta_path[:0] = screens
        try:
            yield
        finally:
            for screen in screens:
                sys.meta_path.remove(screen)
            self.guard.preloads("")
            after = _settings()
            if any(after.get(module) != state for module, state in before.items()):
                self.refuse_preload()
            self._preload = None

    def _is_released(self, timeout_s: float | None) -> int:
        """Return the events of the gate's pipe, or 0 if the worker has neither written to it nor closed it in time."""
        release = select.poll()
        release.register(self._descriptor, select.POLLIN)
        return sum(
            events for _, events in release.poll(None if timeout_s is None else 1000 * timeout_s)
        )

    def _released(self) -> tuple[dict[str, str], list[str]]:
        with open(self._descriptor, "rb") as pipe:
            message = pipe.read()
        if self._notes >= 0:
            os.close(self._notes)
        if not message:
            os._exit(0)  # exit handlers could have effects
        variables, words = json.loads(message)
        return variables, words

    def _open(self, variables: dict[str, str], words: list[str]) -> None:
        for undo in self.on_open:
            undo()
        seen = [
            path for path, signature in self._seen.copy().items() if _signature(path) != signature
        ]
        changed = self.edited_code() + seen + self.guard.changed_files()
        with contextlib.suppress(OSError):
            self._take_streams(shows_held=not changed)
            if changed:
                why = f"{changed[0]} has changed since the standby process read it"
                os.write(2, os.fsencode(f"distroml: cold start: {why}\n"))
        if changed:
            self._restart(variables, words)
        self.arguments.extend(words)
        self._imports.set_variables(variables)
        for hook in self.on_release:
            hook()
        self.is_closed = False

    def _take_streams(self, *, shows_held: bool) -> None:
        with open(self.orders["log"], "wb") as log:
            if LAUNCHER in self._environment:
                streams.take_over(self._directory, shows_held=shows_held)
                streams.copy_to_log(self._directory)
                return
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
            if shows_held:
                with open(os.path.join(self._directory, HELD_OUTPUT), "rb") as held:
                    shutil.copyfileobj(held, log)

    def _restart(self, variables: dict[str, str], words: list[str]) -> None:
        command = self.orders["command"] + words
        try:
            os.unlink(os.path.join(self._directory, IMPORTS))
            os.chdir(self._folder)
            os.execvpe(command[0], command, {**self._environment, **variables})
        finally:
            os._exit(1)  # the script could catch an error, and continue with what it has read


def _settings() -> dict[str, object]:
    """Return the states of the global random generators and torch's default dtype, as far as they are imported."""
    found: dict[str, object] = {}
    for name, read in _SETTINGS.items():
        with contextlib.suppress(Exception):  # it may be missing, or half imported
            found[name] = read(sys.modules[name])
    return found


def _signature(path: str) -> object:
    """Return a value that changes when a file does. For a directory, only its existence counts.

    If the path ends with a separator, the names in the directory count too.
    """
    try:
        if path.endswith(os.sep):
            return set(posix.listdir(path)) - {"__pycache__"}
        status = _stat(path)
    except (OSError, ValueError):
        return None
    return stat.S_ISDIR(status.st_mode) or (status.st_size, status.st_mtime_ns)
