"""The worker's side of step boundaries: reading the progress of training processes, and holding them there.

Each such process maps a small file (``script.inside.workdir.boundaries``), so a step costs it no system call.
"""

from __future__ import annotations

import contextlib
import os
import struct
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE

ARRIVAL_S = 1.0
"""How long a process waits at a step boundary for its node's other processes and for the worker."""
POLL_S = 0.0005
SAVED = "saved"
"""The file that a loop which recovers in place touches at the end of a step in which it saved."""
_SAVES: Final = ".saves"
"""Suffix of the per-pid file that ``script.inside.injected.workdir.distributed.running_saves`` writes."""


class Process(NamedTuple):
    """The step boundary state of one training process, as read from its shared file.

    The file holds 64-bit integers followed by paths. The worker writes the last three integers.
    """

    pid: int
    steps: int
    """The number of steps completed in this generation."""
    passed_ns: int
    """The file system time at which the process last passed a step boundary."""
    waits_at: int
    """The step at which the process is currently held, or 0."""
    declared: int
    """The number of times the process has called ``distroml.saved``."""
    declared_ns: int
    hold_at: int
    """The first step at which the process must wait, for at most ``hold_ns``; 0 if no hold is requested."""
    hold_ns: int
    answered: int
    saving: frozenset[str] = frozenset()
    """The paths that the process's other threads have written in unfinished saves."""
    checkpointing: frozenset[str] = frozenset()
    """The directories into which the process is saving distributed checkpoints."""
    checkpoints: int = 0
    """The number of distributed checkpoints that the process has finished."""


_NAMES: Final = Process._fields[1 : Process._fields.index("saving")]
_FIELDS: Final = struct.Struct(f"{len(_NAMES)}q")


class Ranks(NamedTuple):
    """The step boundary state of all script processes on a node."""

    processes: tuple[Process, ...] = ()
    saved_ns: int = 0
    """When ``SAVED`` was last touched in this generation."""

    @property
    def training(self) -> list[Process]:
        return [process for process in self.processes if process.steps]

    @property
    def steps(self) -> int:
        return min((process.steps for process in self.training), default=0)

    @property
    def passed_ns(self) -> int:
        """The time of the last step boundary that all ranks passed.

        Saves that the training threads started before that time are complete.
        """
        return max(self.saved_ns, min((process.passed_ns for process in self.training), default=0))

    @property
    def follow_a_save(self) -> bool:
        """Whether the ranks' last boundary was the end of a step that saved, rather than an optimizer step."""
        return 0 < self.saved_ns == self.passed_ns

    @property
    def declared_ns(self) -> int:
        return max((process.declared_ns for process in self.processes), default=0)

    @property
    def saving(self) -> frozenset[str]:
        return frozenset().union(*(process.saving for process in self.processes))

    @property
    def checkpointing(self) -> frozenset[str]:
        return frozenset().union(*(process.checkpointing for process in self.processes))

    @property
    def checkpoints(self) -> int:
        return min(
            (process.checkpoints for process in self.training if process.checkpoints), default=0
        )

    @property
    def have_all_declared(self) -> bool:
        """Whether all ranks that call ``distroml.saved`` have done so equally often, completing the save."""
        return len({process.declared for process in self.processes if process.declared}) == 1

    @property
    def are_held(self) -> bool:
        return bool(self.training) and all(
            0 < process.hold_at <= process.waits_at for process in self.training
        )

    @property
    def declares(self) -> bool:
        """Whether any process is waiting in ``distroml.saved``."""
        return any(process.declared > process.answered for process in self.processes)


class Boundaries:
    """Reads training processes' step counters, and holds and releases them at step boundaries.

    Only the worker that holds the directory's lock may use it.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def read(self) -> Ranks:
        processes, saved_ns = [], 0
        with contextlib.suppress(OSError):
            saved_ns = (self._directory / SAVED).stat().st_mtime_ns
        names = os.listdir(self._directory)
        for name in filter(str.isdigit, names):
            with contextlib.suppress(OSError, struct.error):
                data = (self._directory / name).read_bytes()
                paths = data[_FIELDS.size :].partition(b"\0\0")[0].split(b"\0")
                saving = frozenset(os.fsdecode(path) for path in paths if path)
                process = Process(int(name), *_FIELDS.unpack_from(data))._replace(saving=saving)
                processes.append(
                    self._with_saves(process) if f"{name}{_SAVES}" in names else process
                )
        return Ranks(tuple(processes), saved_ns)

    def ask(self, ranks: Ranks, stride: int = 1) -> None:
        """Request that all training processes wait at their next step that is a multiple of ``stride``.

        Ranks that exchange gradients must wait at the same step, since one that continued would block on the others.
        """
        most = max(process.steps for process in ranks.training)
        for process in ranks.training:
            after = most if most - ranks.steps <= 1 else process.steps
            self._write(
                process, hold_ns=int(ARRIVAL_S * 1e9), hold_at=(after // stride + 1) * stride
            )

    def gather(self) -> Ranks:
        """Read the ranks' state; if any is paused at a step boundary, first wait up to ``ARRIVAL_S`` for the others."""
        ends_s = time.monotonic() + ARRIVAL_S
        while True:
            ranks = self.read()
            has_begun = any(0 < process.hold_at <= process.waits_at for process in ranks.training)
            if ranks.are_held or not has_begun or time.monotonic() >= ends_s:
                return ranks
            # A process that is past the step was notified too late.
            if any(process.steps > process.hold_at > 0 for process in ranks.training):
                self.ask(ranks)
            time.sleep(POLL_S)

    def prolong(self, ranks: Ranks, by_s: float) -> None:
        for process in ranks.training:
            self._write(process, hold_ns=int((ARRIVAL_S + by_s) * 1e9))

    def release(self, ranks: Ranks) -> None:
        """Release all held processes, including those waiting in ``distroml.saved`` when ``ranks`` was read."""
        for process in ranks.processes:
            if process.hold_at or process.declared > process.answered:
                self._write(process, hold_at=0, answered=process.declared)

    def forget(self, ended: Iterable[Process]) -> None:
        for process in ended:
            for name in (f"{process.pid}{_SAVES}", str(process.pid)):
                (self._directory / name).unlink(missing_ok=True)

    def reset(self, survivors: Iterable[Process]) -> None:
        """Reset the counters of surviving processes for a new generation, so that they match new processes."""
        (self._directory / SAVED).unlink(missing_ok=True)
        for process in survivors:
            self._write(process, **dict.fromkeys(_NAMES, 0))

    def _with_saves(self, process: Process) -> Process:
        with contextlib.suppress(OSError, *UNDECODABLE):
            data = (self._directory / f"{process.pid}{_SAVES}").read_bytes()
            paths, finished = decode_json(data, type=tuple[frozenset[str], int])
            return process._replace(checkpointing=paths, checkpoints=finished)
        return process

    def _write(self, process: Process, **values: int) -> None:
        """Write fields of a process's shared file, in the order of the keyword arguments."""
        path = self._directory / str(process.pid)
        with contextlib.suppress(OSError), path.open("r+b", 0) as file:
            for name, value in values.items():
                os.pwrite(file.fileno(), struct.pack("q", value), 8 * _NAMES.index(name))
