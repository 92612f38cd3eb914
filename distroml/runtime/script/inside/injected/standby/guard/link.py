"""The guarded process's end: it starts the tracer, and gives it orders."""

from __future__ import annotations

import contextlib
import marshal
import os
import posix
import select
import signal
import stat
import sys
import time

from ... import callers, line
from . import notes, places, policy, system_calls
from .places import Places

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

ORDERS = -0x646D6C
"""The descriptor to which an order is written. No file has it, but the tracer sees the call before it fails."""
START_S, DETACH_S, POLL_S = 60.0, 10.0, 0.0005
NOTES = "reads"
"""The file in the program directory in which the tracer notes what a standby process has read."""
_SET_PTRACER = 0x59616D61
START = "import sys; sys.path[0] = sys.argv[1]; from guard import tracer; tracer.main()"
_KEPT_VARIABLES = (
    *("PYTHONHOME", "PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE", "LD_LIBRARY_PATH"),
    *(line.DIRECTORY, line.LAUNCHER),  # by which leftovers are found
)
_VARIABLES = (*places.CACHE_VARIABLES, *places.HUB_VARIABLES, *places.TEMPORARY_VARIABLES)


class NoGuard(Exception):
    """The process cannot be guarded here. The message says why."""


class Guard:
    """The guard of the process with the program directory ``directory``."""

    def __init__(self, directory: str) -> None:
        self._directory, self._began_in = directory, posix.readlink("/proc/self/cwd")
        own = [directory, os.path.join(directory, os.path.dirname(line.LOCK))]
        self._own = self._apart(self._real([*own, os.environ.get(line.LAUNCHER)]))
        self._tracer = self._owner = 0
        self.was_rank = False
        self._known: tuple[object, Places] | None = None

    @property
    def places(self) -> Places:
        """The places that may be changed. The script may name others at any time, and the tracer then learns of them."""
        key = self.was_rank, *map(os.environ.get, _VARIABLES)
        if self._known is None or self._known[0] != key:
            caches, hubs, temporary = (
                self._real(map(os.environ.get, names))
                for names in (
                    places.CACHE_VARIABLES,
                    places.HUB_VARIABLES,
                    places.TEMPORARY_VARIABLES,
                )
            )
            temporary = (*places.TEMPORARY, *self._real(places.TEMPORARY), *temporary)
            found = Places(
                self._own, self._apart(caches), self._apart(hubs), temporary, self.was_rank
            )
            self._known = key, found
            _order("places", tuple(found))
        return self._known[1]

    def attach(
        self,
        role: str,
        *,
        gate: int = -1,
        has_input: bool = False,
        exempt: Iterable[int] = (),
        networking: Iterable[int] = (),
    ) -> None:
        """Have every later system call of this process and of its new children judged.

        Args:
            role: one of those in ``policy``.
            gate: the descriptor on which a standby process is released.
            exempt: the ids of DistroML's own threads, which stay unguarded.
            networking: the ids of the threads that may still open connections.

        Raises:
            NoGuard: that is not possible.
        """
        if os.uname().machine not in system_calls.ARCHITECTURES or sys.maxsize < 2**32:
            raise NoGuard("the guard knows only the system calls of x86-64 and aarch64")
        self.was_rank = role == policy.SURVIVOR
        settings = {
            "role": role,
            "places": tuple(self.places),
            "orders": ORDERS,
            "gate": gate,
            "exempt": set(exempt),
            "networking": set(networking),
            "has_input": has_input,
            "foreign": []
            if self.was_rank
            else [place for place in _inherited(but_for=gate) if not place.startswith(self._own)],
            "settled": callers.settled_folders(),
            "notes": os.path.join(self._directory, NOTES),
            "pipes": [os.path.join(self._directory, name) for name in (line.PIPE, line.BELL)],
        }
        try:
            answer = self._start(marshal.dumps(settings))
        except (ImportError, OSError) as error:
            answer = f"the guard cannot be started ({error})"
        if answer != "ok":
            self._reap()
            raise NoGuard(answer or "the guard has not answered")

    def release(self) -> None:
        """End the guard, if this process has one of its own. Its children go free too."""
        if self._tracer and self._owner == os.getpid():
            _order("release")
            self._reap()

    def preloads(self, name: str) -> None:
        """Name the module that is to blame for what the main thread does from now on, or none."""
        _order("preload", name)

    def allow_restart(self) -> None:
        """Let this process replace its interpreter. The guard ends with the old one, and kills all children."""
        _order("restart")

    def changed_files(self) -> list[str]:
        """Return the files and folders that have changed since a standby process opened them, and forget all.

        Folders with modules do not count. Imports list them, and the run may write there all the time.
        """
        with callers.Unseen():
            if not (changed := notes.take_changed(os.path.join(self._directory, NOTES))):
                return []
            searched = [*sys.path, *sys.path_importer_cache]
            folders = self._real(
                str(each) or "." for each in searched if not callers.is_in_environment(str(each))
            )
        return [path for path in changed if os.path.join(path, "") not in folders]

    def _start(self, settings: bytes) -> str:
        import ctypes

        with contextlib.ExitStack() as opened:
            (reading, writing), (answers, answering) = os.pipe(), os.pipe()
            opened.callback(os.close, answers)
            to_tracer = opened.enter_context(open(writing, "wb"))
            try:
                self._owner, self._tracer = (
                    os.getpid(),
                    posix.posix_spawn(
                        sys.executable,
                        [
                            sys.executable,
                            "-S",
                            "-c",
                            START,
                            os.path.dirname(os.path.dirname(__file__)),
                        ],
                        {name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ},
                        file_actions=[
                            (os.POSIX_SPAWN_DUP2, reading, 0),
                            (os.POSIX_SPAWN_DUP2, answering, 1),
                        ],
                        setsigmask=signal.valid_signals(),  # those for the script's group are not for it
                    ),
                )
            finally:
                os.close(reading)
                os.close(answering)
            # Yama lets only ancestors trace a process, unless that names another.
            ctypes.CDLL(None).prctl(_SET_PTRACER, *map(ctypes.c_ulong, (self._tracer, 0, 0, 0)))
            to_tracer.write(settings)
            to_tracer.close()
            answer = select.poll()
            answer.register(answers, select.POLLIN)
            # The time passes in small parts, so that a rehearsal's pauses do not count.
            if not any(answer.poll(1000) for _ in range(int(START_S))):
                os.kill(self._tracer, signal.SIGKILL)
            return os.read(answers, 1000).decode()

    def _reap(self) -> None:
        """Wait for the tracer's exit. It stays longer only for a thread that is stuck in the kernel."""
        tracer, self._tracer, deadline_s = self._tracer, 0, time.monotonic() + DETACH_S
        with contextlib.suppress(ChildProcessError):  # the script reaps all children
            while (
                tracer and not os.waitpid(tracer, os.WNOHANG)[0] and time.monotonic() < deadline_s
            ):
                time.sleep(POLL_S)

    def _real(self, folders: Iterable[str | None]) -> tuple[str, ...]:
        with callers.Unseen():
            paths = [
                os.path.realpath(os.path.join(self._began_in, path)) for path in folders if path
            ]
        return tuple(os.path.join(path, "") for path in paths)

    def _apart(self, folders: Iterable[str]) -> tuple[str, ...]:
        """Leave out the folders that hold the script's own, where its outputs are."""
        return tuple(top for top in folders if not (self._began_in + os.sep).startswith(top))


def _order(order: str, value: Any = None) -> None:
    with contextlib.suppress(OSError):
        posix.write(ORDERS, marshal.dumps((order, value)))


def _inherited(*, but_for: int) -> list[str]:
    """Return the pipes, sockets, terminals and removed files that this process has got from its parent."""
    found = []
    for number in map(int, posix.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # that of the listing is closed by now
            place, status = posix.readlink(f"/proc/self/fd/{number}"), posix.fstat(number)
            is_named_file = stat.S_ISREG(status.st_mode) and status.st_nlink
            if os.get_inheritable(number) and not is_named_file and place != os.devnull:
                found += [place] * (number != but_for)
    return found
