"""Helpers that start, time and stop the processes under measurement.

Each process runs in its own process group and is reaped, and waits have timeouts.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import http.client
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from msgspec import Struct

POLL_S = 0.002
STOP_TIMEOUT_S = 10.0
OUTPUT_TAIL_CHARACTERS = 2000
PR_SET_PDEATHSIG = 1


class Cost(Struct, frozen=True):
    """The CPU time and wall time of a process."""

    cpu_s: float
    wall_s: float


class Broken(RuntimeError):
    """A measurement failed or timed out. The message says why and may include the tail of the process's output."""


@asynccontextmanager
async def within(timeout_s: float, what: str) -> AsyncIterator[None]:
    """Limit the block to ``timeout_s``.

    Raises:
        Broken: the block timed out. The message includes ``what``.
    """
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise Broken(f"waited {timeout_s:g} s for {what}") from None


async def until(condition: Callable[[], bool], what: str, timeout_s: float = 30.0) -> None:
    """Wait until a condition holds.

    Raises:
        Broken: the wait timed out. The message includes ``what``.
    """
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        if condition():
            return
        await asyncio.sleep(POLL_S)
    raise Broken(f"waited {timeout_s:g} s for {what}")


def run_to_end(argv: Sequence[str], timeout_s: float = 60.0) -> Cost:
    """Run ``python argv...`` to completion. Return its wall time and CPU time, including that of reaped children.

    Raises:
        Broken: the exit code was not 0, or the process timed out.
    """
    before, began = _children_cpu_s(), time.monotonic()
    with subprocess.Popen(
        [sys.executable, *argv],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        preexec_fn=die_with_parent,
        text=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            raise Broken(f"python {' '.join(argv)} did not end within {timeout_s:g} s") from None
    cost = Cost(cpu_s=_children_cpu_s() - before, wall_s=time.monotonic() - began)
    if process.returncode != 0:
        raise Broken(f"python {' '.join(argv)} ended with {process.returncode}: {tail(output)}")
    return cost


def _children_cpu_s() -> float:
    """Return the CPU time of all reaped children, more precisely than the ticks of ``os.times()``."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@contextmanager
def running(
    argv: Sequence[str], log_path: Path, environ: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run ``python argv...`` for the duration of the context, then terminate it."""
    with log_path.open("ab") as log:
        process = subprocess.Popen(
            [sys.executable, *argv],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            preexec_fn=die_with_parent,
            env={**os.environ, **(environ or {})},
        )
    try:
        yield process
    finally:
        end(process)


def end(process: subprocess.Popen[bytes]) -> None:
    """Terminate and reap a process, escalating to SIGKILL after ``STOP_TIMEOUT_S``."""
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal.SIGTERM)
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def start_cost(
    argv: Sequence[str],
    port: int,
    path: str,
    log_path: Path,
    timeout_s: float = 30.0,
    poll_s: float = POLL_S,
) -> Cost:
    """Start a server and return its CPU time and wall time until ``path`` responds with status 200.

    Raises:
        Broken: the server exited or timed out.
    """
    began = time.monotonic()
    with running(argv, log_path) as process:
        while not _answers(port, path):
            if process.poll() is not None or time.monotonic() - began > timeout_s:
                output = log_path.read_text(errors="replace")
                raise Broken(f"python {' '.join(argv)} did not answer {path}: {tail(output)}")
            time.sleep(poll_s)
        wall_s = time.monotonic() - began
        return Cost(cpu_s=cpu_s(process.pid), wall_s=wall_s)


def _answers(port: int, path: str) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5.0)
    try:
        connection.request("GET", path)
        return connection.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


def cpu_s(pid: int) -> float:
    """Return the user and system time of all threads of a process (proc(5): stat, fields 14 and 15)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def reaped_cpu_s(pid: int) -> float:
    """Return the CPU time of the children that a process has waited for (proc(5): stat, fields 16 and 17)."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def exact_cpu_s(pid: int) -> float:
    """Return the CPU time of a process at full clock resolution instead of in ticks (clock_getcpuclockid(3))."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise Broken(f"process {pid} has no clock: {os.strerror(error)}")
    return time.clock_gettime(clock.value)


def kill_tree(pid: int) -> None:
    """SIGKILL a process and its descendants. Each is suspended first, so that it cannot fork or reap meanwhile."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
        for child in _children(pid):
            kill_tree(child)
        os.kill(pid, signal.SIGKILL)


def descendants(pid: int) -> list[int]:
    """Return the pids of a process's children, of theirs, and so on."""
    return [member for child in _children(pid) for member in (child, *descendants(child))]


def _children(pid: int) -> list[int]:
    children = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError, ValueError):
            if parent_of(int(entry.name)) == pid:
                children.append(int(entry.name))
    return children


def parent_of(pid: int) -> int:
    """Return the parent pid of a process, or 0 if it has none (proc(5): stat, field 4)."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent ends (prctl(2)): nothing measured outlives the benchmark."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def tail(output: str) -> str:
    """Return the end of a process's output, for an error message."""
    return output[-OUTPUT_TAIL_CHARACTERS:].strip() or "(no output)"
