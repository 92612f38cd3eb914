"""Requests stack dumps from local processes by signal, with blocking calls.

``injected.evidence.stacks`` is the responding side. Signals target only its listener thread, so a process without that
thread is never signaled.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from distroml.common.host.process_tree import read_proc, state_of, threads_of

ASK, FORCE = 58, 59
THREAD_NAME, FILE_NAME, END = "dml-stacks", "distroml-stacks", "End of stacks\n"
ACCOUNT_FOLLOWS, LAST_DUMP = "An account follows\n", "keeping/last-dump-"
"""Constants duplicated in ``injected.evidence.stacks``, which cannot import from this package."""
LIMIT_S = 1.2
"""How long a process may take to respond."""
GIL_WAIT_S = 0.5
GIL_TRIES = 50
"""The failed attempts to get the GIL, one per 5 ms, that are required before forcing a dump.

After these and ``GIL_WAIT_S``, the GIL is evidently not changing hands, so the frames are stable.
"""
POLL_S = 0.005
SAMPLES, SAMPLE_S = 8, 0.01
MAX_DUMP_BYTES = 1024 * 1024
_TGKILL = {"x86_64": 234, "aarch64": 131, "riscv64": 131, "ppc64le": 250, "s390x": 241}
"""The ``tgkill`` syscall number per architecture. musl and glibc before 2.30 have no wrapper."""
STOPPED = "is stopped, by a signal or a debugger"

_libc = ctypes.CDLL(None, use_errno=True)


class Dump(NamedTuple):
    """The raw stack dump of one process, or the reason why there is none."""

    text: str = ""
    forced: bool = False
    """Whether the dump was forced without the GIL, which another thread would not release."""
    folder: str = ""
    """The process's working directory."""
    problem: str = ""
    """The reason why there is no dump, worded to follow "its process", as in "has ended"."""
    account: str = ""
    """The JSON that followed the stacks, or empty if none came in time."""


def states_of(pids: Sequence[int]) -> dict[int, str]:
    """Return the state letters of each process's main thread at several moments.

    Unlike CPU time, they show a thread as running also while it only waits for a core.
    """
    states = dict.fromkeys(pids, "")
    for _ in range(SAMPLES):
        time.sleep(SAMPLE_S)
        states = {pid: letters + state_of(pid) for pid, letters in states.items()}
    return states


def last_dump_of(run_dir: Path, rank: int, worker: int, script: int) -> Dump | None:
    """Return the dump that a rank's script has left at its exit, given its pid and that of its worker."""
    try:
        with _as_user_of(_status_of(Path(f"/proc/{worker}"))):
            flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_NOFOLLOW
            descriptor = os.open(run_dir / f"{LAST_DUMP}{rank}", flags)
        try:
            data = os.pread(descriptor, MAX_DUMP_BYTES, 0)
        finally:
            os.close(descriptor)
        pids, folder, rest = data.decode(errors="replace").split("\n", 2)
    except (OSError, ValueError):
        return None
    text, _, account = rest.partition(END)
    return Dump(text, folder=folder, account=account) if str(script) in pids.split() else None


def dumps_of(pids: Sequence[int], *, force: bool = True) -> dict[int, Dump]:
    """Request stack dumps from processes concurrently, and return them by pid.

    Processes without a listener thread are omitted. No other caller may query the same processes at the same time.

    Args:
        force: whether to read a process without its GIL, if a thread keeps that.
    """
    dumps: dict[int, Dump] = {}
    waiting: dict[int, _DumpRequest] = {}
    with contextlib.ExitStack() as files:
        for pid in pids:
            try:
                if (thread := _listener(pid)) is not None:
                    waiting[pid] = _DumpRequest(pid, *thread, files)
            except OSError as error:
                dumps[pid] = Dump(problem=f"cannot be asked: {error.strerror or error}")
        while waiting:
            for pid, request in list(waiting.items()):
                if (dump := request.look(force=force)) is not None:
                    dumps[pid] = dump
                    del waiting[pid]
            if waiting:
                time.sleep(POLL_S)
    return dumps


def why_silent(pid: int) -> str:
    """Explain why ``dumps_of`` omitted a process, worded like ``Dump.problem``."""
    state = state_of(pid)
    if state in ("", "Z"):
        return "has ended"
    if state in ("T", "t"):
        return STOPPED
    name = read_proc(Path(f"/proc/{pid}/comm")).decode(errors="replace").strip()
    if name.startswith("python"):
        return "is a Python that is just starting or ending, is older than 3.8, or runs with -I, -E, -S or its own PYTHONPATH"
    return f"runs '{name}', which is not Python"


class _DumpRequest:
    """A pending stack dump request to one process. Creating it sends the signal or raises ``OSError``."""

    def __init__(
        self, pid: int, thread: Path, descriptor: int, files: contextlib.ExitStack
    ) -> None:
        self._pid, self._thread = pid, thread
        path = f"/proc/{pid}/fd/{descriptor}"
        with _as_user_of(self._status()):
            target = os.readlink(path)
            if FILE_NAME not in target or not target.endswith(" (deleted)"):
                raise OSError("it has closed the descriptor for its replies")
            self._folder = os.readlink(f"/proc/{pid}/cwd")
            self._answers = os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_NOCTTY)
            files.callback(os.close, self._answers)
            os.ftruncate(self._answers, 0)
        self._began_s, self._wakeups = time.monotonic(), _wakeups(self._status())
        self._forced = False
        self._send(ASK)

    def look(self, *, force: bool) -> Dump | None:
        """Poll for the dump and return it, or None while it is pending. With ``force``, a stuck GIL is no obstacle."""
        status = self._status()  # read first: a finished handler implies a complete dump
        data = os.pread(self._answers, min(os.fstat(self._answers).st_size, MAX_DUMP_BYTES), 0)
        text, state = data.decode(errors="replace"), status.get("State", "Z")[0]
        is_whole = END in text or len(data) == MAX_DUMP_BYTES
        if is_whole and not self._forced:
            stacks, _, account = text.partition(END)
            is_due = stacks.endswith(ACCOUNT_FOLLOWS) and not account.endswith("\n")
            if is_due and state not in "ZXTt" and time.monotonic() - self._began_s < LIMIT_S:
                return None
            return Dump(stacks, folder=self._folder, account=account)
        if self._forced and text and not _has(status, FORCE, "SigPnd", "SigBlk"):
            if END not in text:
                return Dump(text, True, self._folder)
            self._again()  # the GIL came free just then, so there are two replies
            return None
        if state in "ZX":
            return Dump(problem="has ended")
        if state in "Tt":
            return Dump(problem=STOPPED)
        waited_s = time.monotonic() - self._began_s
        if waited_s >= LIMIT_S:
            disk = ", and waits for a disk or a driver" if state_of(self._pid) == "D" else ""
            return Dump(problem=f"did not respond within {LIMIT_S:g} s{disk}")
        is_stuck = waited_s >= GIL_WAIT_S and _wakeups(status) - self._wakeups >= GIL_TRIES
        if force and is_stuck and not self._forced and not text and _has(status, FORCE, "SigCgt"):
            self._forced = True
            with contextlib.suppress(OSError):
                self._send(FORCE)
        return None

    def _again(self) -> None:
        self._forced, self._wakeups = False, _wakeups(self._status())
        with contextlib.suppress(OSError):
            os.ftruncate(self._answers, 0)
            self._send(ASK)

    def _status(self) -> dict[str, str]:
        return _status_of(self._thread)

    def _send(self, number: int) -> None:
        call = _TGKILL.get(platform.machine())
        if call is None:
            raise OSError(f"that is not built for {platform.machine()}")
        if _libc.syscall(*map(ctypes.c_long, (call, self._pid, int(self._thread.name), number))):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _listener(pid: int) -> tuple[Path, int] | None:
    """Return the ``/proc`` path and output descriptor of a process's listener thread, or None."""
    for thread in threads_of(pid):
        name = read_proc(thread / "comm").strip()
        number = name.removeprefix(THREAD_NAME.encode())
        if number != name and number.isdigit():
            return thread, int(number)
    return None


def _status_of(task: Path) -> dict[str, str]:
    lines = read_proc(task / "status").decode(errors="replace").splitlines()
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def _wakeups(status: dict[str, str]) -> int:
    return int(status.get("voluntary_ctxt_switches", 0))


def _has(status: dict[str, str], number: int, *masks: str) -> bool:
    return any(int(status.get(mask, "0"), 16) >> (number - 1) & 1 for mask in masks)


@contextlib.contextmanager
def _as_user_of(status: dict[str, str]) -> Iterator[None]:
    """Switch this thread's file system uid and gid to those of a process, if running as root.

    That user controls where the process's descriptors point, and root in a container is not permitted to follow them.
    """
    if "Uid" not in status:
        raise OSError("it has ended")
    uid, gid = int(status["Uid"].split()[0]), int(status["Gid"].split()[0])
    if os.geteuid() != 0 or uid == 0:
        yield
        return
    _libc.setfsgid(gid)
    _libc.setfsuid(uid)
    try:
        yield
    finally:
        _libc.setfsuid(0)
        _libc.setfsgid(os.getegid())
