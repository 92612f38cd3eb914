"""The process that traces its parent, and lets a system call go on only if the policy does."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import contextlib
import ctypes
import errno
import marshal
import os
import select

from . import decoding, kernel, notes, policy, system_calls
from .places import Places

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any, NoReturn

HELD_POLL_MS = 200
MAX_REASON_CHARACTERS, MAX_NOTED, MAX_CLAIMED = 300, 10_000, 100_000
_OBSTACLES = {
    policy.CHANGES: "native-write",
    policy.MAPS: "native-map",
    policy.LOCKS: "native-lock",
}
_OF_THE_KERNEL = ("/proc/", "/sys/", "/dev/")
_STOPPING = (_signal.SIGSTOP, _signal.SIGTSTP, _signal.SIGTTIN, _signal.SIGTTOU)
_FAILS_ITSELF = (errno.ENOENT, errno.ESRCH, errno.EIO)
"""The errors for a closed descriptor, a killed thread and a bad pointer, with which a call can do nothing."""


def main() -> NoReturn:
    """Read the settings from stdin, attach, answer on stdout with "ok" or an obstacle, and trace until the release."""
    with open(0, "rb", closefd=False) as file:
        settings = marshal.load(file)
    for number in map(int, os.listdir("/proc/self/fd")):
        if number > 2 and number != settings["gate"]:
            with contextlib.suppress(OSError):  # that of the listing is closed by now
                os.close(number)
    tracer = Tracer(os.getppid(), settings)
    try:
        tracer.attach()
    except OSError as error:
        os.write(1, f"this host does not allow ptrace ({error.strerror})".encode())
        tracer.detach()
    os.write(1, b"ok")
    tracer.run()


class Tracer:
    """The tracer of the process ``root``. Its exit kills whatever it has not detached from.

    Args:
        settings: as ``link.Guard`` sends them.
    """

    def __init__(self, root: int, settings: dict[str, Any]) -> None:
        self._root, self._settings = root, settings
        self._machine, foreign = os.uname().machine, {decoding.TERMINAL, *settings["foreign"]}
        self._scope = policy.Scope(
            settings["role"], Places(*settings["places"]), foreign, has_input=settings["has_input"]
        )
        self._scope.claimed.update(policy.registrations_of(root, os.getuid()))
        self._threads: dict[int, kernel.Thread] = {}
        self._stopped: dict[int, int] = {}
        """The threads that wait for this process, each with its status."""
        self._decoder = decoding.Decoder(root, self._threads, foreign, settings["settled"])
        self._names = system_calls.names_by_number(system_calls.JUDGED, self._machine)
        self._call = ctypes.create_string_buffer(kernel.CALL.size)
        self._noted: set[str] = set()
        self._preload, self._is_restarting = "", False

    def attach(self) -> None:
        """Stop each thread of the process, except for DistroML's own. Raise ``OSError`` if the kernel refuses."""
        if os.readlink("/proc/self") != str(os.getpid()):
            raise OSError(errno.ESRCH, "its /proc shows other processes")
        seen = set(self._settings["exempt"])
        while tids := set(map(int, os.listdir(f"/proc/{self._root}/task"))) - seen:
            seen |= tids
            for tid in tids:
                try:
                    kernel.request(kernel.SEIZE, tid, 0, kernel.OPTIONS)
                except OSError:
                    # It may have ended, or have been started by a thread that is already traced.
                    is_alive = kernel.status_of(tid, "FDSize")
                    if is_alive and kernel.status_of(tid, "TracerPid") != os.getpid():
                        raise
                else:
                    self._threads[tid] = kernel.Thread(tid)
                    kernel.unchecked(kernel.INTERRUPT, tid, 0, 0)
        _, self._stopped[self._root] = os.waitpid(self._root, kernel.ALL_THREADS)
        self._threads[self._root].read(0, 0)
        # Linux has this request since 5.3.
        kernel.request(kernel.GET_CALL, self._root, len(self._call), ctypes.addressof(self._call))

    def run(self) -> NoReturn:
        self._go_on(self._root, self._stopped.pop(self._root))
        harmless = system_calls.names_by_number(system_calls.HARMLESS, self._machine)
        native = system_calls.ARCHITECTURES[self._machine]
        # An import of torch stops here a hundred thousand times.
        wait, ptrace, unpack, call = (
            os.waitpid,
            kernel.unchecked,
            kernel.CALL.unpack_from,
            self._call,
        )
        size, address = len(call), ctypes.addressof(call)
        while True:
            tid, status = wait(-1, kernel.ALL_THREADS)
            if status != kernel.AT_CALL:
                self._go_on(tid, status)
                continue
            if ptrace(kernel.GET_CALL, tid, size, address) < 0:
                continue  # it has been killed
            fields = unpack(call)
            if fields[0] == kernel.ENTRY and (fields[2] not in harmless or fields[1] != native):
                self._stopped[tid] = status
                name = self._names.get(fields[2]) if fields[1] == native else None
                self._on_call(self._threads[tid], name or str(fields[2]), fields[3:])
                del self._stopped[tid]
            ptrace(kernel.CONTINUE_TO_CALL, tid, 0, 0)

    def detach(self) -> NoReturn:
        """Let all threads go, and exit."""
        for tid in self._threads.keys() - self._stopped.keys():
            kernel.unchecked(kernel.INTERRUPT, tid, 0, 0)
        with contextlib.suppress(ChildProcessError):  # none is left
            while True:
                stopped = self._stopped
                tid, status = stopped.popitem() if stopped else os.waitpid(-1, kernel.ALL_THREADS)
                kernel.unchecked(kernel.DETACH, tid, 0, _signal_of(status))
        os._exit(0)

    def _go_on(self, tid: int, status: int) -> None:
        """Handle an end, or a stop outside of a system call."""
        if not os.WIFSTOPPED(status):
            self._threads.pop(tid, None)
            if tid == self._root:
                os._exit(0)
            return
        event = status >> 16
        if tid not in self._threads:
            self._threads[tid] = kernel.Thread(tid)
        if event == kernel.EVENT_EXEC and tid == self._root:
            kernel.unchecked(kernel.DETACH, tid, 0, 0)  # the new interpreter starts its own guard
            os._exit(0)
        if event == kernel.EVENT_STOP and os.WSTOPSIG(status) in _STOPPING:
            kernel.unchecked(kernel.LISTEN, tid, 0, 0)
        else:
            kernel.unchecked(kernel.CONTINUE_TO_CALL, tid, 0, _signal_of(status))

    def _on_call(self, thread: kernel.Thread, name: str, arguments: Sequence[int]) -> None:
        """Return if the call may go on."""
        if name == "write" and arguments[0] & 0xFFFFFFFF == self._settings["orders"] & 0xFFFFFFFF:
            self._on_order(*marshal.loads(thread.read(*arguments[1:3])))
            return
        try:
            effects = self._decoder.effects(thread, name, arguments)
        except Exception as error:
            if getattr(error, "errno", None) in _FAILS_ITSELF:
                return
            effects = [
                policy.Effect(
                    policy.UNKNOWN, f"the system call {name}, which the guard cannot judge"
                )
            ]
        for effect in effects:
            action, reason = policy.judge(effect, self._scope)
            if action == policy.CLAIM and len(self._scope.claimed) < MAX_CLAIMED:
                self._scope.claimed.add(effect.target)
            elif action == policy.NOTE:
                self._note(thread, effect.target)
            elif action == policy.PRETEND:
                thread.set_second_argument(
                    decoding.UNLOCK if name == "flock" else decoding.GET_SIGNAL
                )
            elif action == policy.STOP and not self._is_excused(thread, effect):
                self._stop(thread, reason, effect.kind)

    def _is_excused(self, thread: kernel.Thread, effect: policy.Effect) -> bool:
        if effect.kind == policy.REPLACES:
            return self._is_restarting
        return effect.kind == policy.CONTACTS and thread.tid in self._settings["networking"]

    def _on_order(self, order: str, value: Any) -> None:
        if order == "release":
            self.detach()
        elif order == "places":
            self._scope.places = self._scope.places.joined(Places(*value))
        elif order == "preload":
            self._preload = value
        else:
            self._is_restarting = True

    def _note(self, thread: kernel.Thread, path: str) -> None:
        """Record the state of a file or folder that a standby process reads, for ``link.Guard.changed_files``."""
        if path in self._noted or (path + "/").startswith(
            (*_OF_THE_KERNEL, *self._settings["settled"])
        ):
            return
        if len(self._noted) >= MAX_NOTED:
            self._stop(thread, f"reads more than {MAX_NOTED} files", policy.READS)
        self._noted.add(path)
        notes.add(self._settings["notes"], path)

    def _stop(self, thread: kernel.Thread, reason: str, kind: str) -> NoReturn:
        """Keep a call from happening: end a rehearsal, and hold a standby process until its worker replaces it."""
        reason = reason[:MAX_REASON_CHARACTERS]
        if self._scope.role != policy.STANDBY:
            self._tell("Refuses", (_OBSTACLES.get(kind, "native-effect"), {"action": reason}))
            os._exit(0)
        is_of_main = thread.tid == self._root or thread.pid != self._root
        self._tell("Held", reason, self._preload if is_of_main else "")
        gate = select.poll()
        gate.register(self._settings["gate"], select.POLLIN)
        while not (events := gate.poll(HELD_POLL_MS)):
            while (waited := os.waitpid(-1, kernel.ALL_THREADS | os.WNOHANG))[0]:
                self._stopped[waited[0]] = waited[1]
                if waited[0] == self._root and not os.WIFSTOPPED(waited[1]):
                    os._exit(0)
        if events[0][1] & select.POLLIN:  # the worker has made it a rank before it heard of this
            self.detach()
        os._exit(0)

    def _tell(self, *message: object) -> None:
        """Send a message to the worker, and ring its bell."""
        import json

        for pipe, data in zip(self._settings["pipes"], (json.dumps(message) + "\n", "\0")):
            with contextlib.suppress(OSError):  # the worker is gone
                os.write(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), data.encode())


def _signal_of(status: int) -> int:
    """Return the signal that a stopped thread was about to get, or 0."""
    is_delivery = os.WIFSTOPPED(status) and status != kernel.AT_CALL and not status >> 16
    return os.WSTOPSIG(status) if is_delivery else 0
