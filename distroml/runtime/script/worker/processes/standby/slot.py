"""The process that a worker keeps ready: the next start of its script, held back before its first effect (``injected.standby``)."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Set
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from distroml.errors import InvalidSpec
from distroml.model.reports import Standby
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.processes.descendants import own_memory_bytes
from distroml.runtime.script.worker.processes.program import Launch, Program
from distroml.runtime.script.worker.processes.standby.log_lines import log_line, tell_host
from distroml.runtime.script.worker.processes.standby.rehearsal import RehearsalSlot
from distroml.runtime.script.worker.progress.failure import end_of_file, last_traceback
from distroml.runtime.script.worker.progress.pipe import Held

AFTER_STEP_S = 0.5
"""The delay from the script's first step to the standby start, so that slower ranks are not disturbed."""
AFTER_IMPORTS_S = 3.0
"""The time without imports after which the standby process starts, if no steps are observed."""
WHILE_STARTING_S = 15.0
"""The longer time without imports for a script that probably still needs the CPU for its startup."""
MAX_STARTS = 3
"""The limit on starts per generation of a standby process that keeps being killed, as by the OOM killer."""
MAX_HELD_BYTES = 8 * 2**20
"""The limit on the output of a standby process, which is held in files until its release."""
MAX_HOLDS = 3
"""The number of standby processes that the kernel may hold in native code, each of which costs the imports again."""
MIN_IMPORTED_SHARE = 0.85
"""The share of the script's imports below which a standby process has had to wait too early.

Lightning reads the rank with a tenth left. That costs less than a cold start of each rank that gets another number.
"""
_NOT_READY = "its standby process was not ready yet"


class Activity(NamedTuple):
    """The monotonic timestamps of a running script's observed activity."""

    stepped_s: float | None
    """The time of the script's first step, or None before it."""
    busy_s: float
    """The last time at which the script computed or read."""


class StandbySlot:
    """The manager of a worker's standby process, of which there is at most one.

    Args:
        root: the parent of the run's program directories.
    """

    def __init__(self, root: Path, *, wanted: bool) -> None:
        self._root, self._wanted = root, wanted
        self._program: Program | None = None
        self._starts = 0
        self._why_none = "this rank's worker is new on this node" if wanted else "standby is off"
        self._fact: Standby | None = None
        self.rehearsal = RehearsalSlot(root)
        self._is_rehearsal_due = self._has_told_unguarded = False
        self._holds: list[Held] = []
        self._read_early: set[str] = set()
        """The variables of the rank's place that the script needs before it has imported its libraries."""

    def new_rehearsal(self) -> RehearsalSlot:
        """Return a further slot for a spare, which ends its process or makes it this one's ``rehearsal``."""
        return RehearsalSlot(self._root)

    @property
    def fact(self) -> Standby | None:
        """The state of both processes, or None if there is neither."""
        rehearsal, fact = self.rehearsal, self._fact
        if (program := rehearsal.program) is None:
            # A run that ends before a rehearsal would begin has not missed one.
            why = str(rehearsal.obstacle or "") if self._is_rehearsal_due else ""
            return fact and replace(fact, why_no_rehearsal=why)
        fact = fact or Standby(pid=program.pid, ready=False)
        return replace(
            fact,
            memory_bytes=fact.memory_bytes + rehearsal.held_bytes,
            rehearsal_pid=program.pid,
            is_warm=program.is_warm,
        )

    @property
    def pids(self) -> tuple[int, ...]:
        return (() if self._program is None else (self._program.pid,)) + self.rehearsal.pids

    @property
    def _may_start(self) -> bool:
        return self._starts < MAX_STARTS and len(self._holds) < MAX_HOLDS

    def maintain(
        self, running: Program, launch: Launch, code: Collection[str], activity: Activity
    ) -> None:
        """Start the standby process when it is due, or poll the existing one."""
        if self._wanted and running.can_be_fenced:
            has_stepped = activity.stepped_s is not None and is_due(running, activity)
            self.rehearsal.maintain(running, launch, has_stepped=has_stepped)
            self._is_rehearsal_due = self.rehearsal.is_due(launch)
        launch = launch.without(withheld(launch, self._read_early))
        if self._program is not None and self._program.launch != launch:
            self.dismiss(_NOT_READY)  # a survivor has another rank now, or it is to know more
            self._starts = 0
        if self._program is not None:
            was_ready = bool(self._program.waits_before)
            self._look(self._program)
            if self._program is not None and not was_ready:
                self._note_early_read(self._program, running)
        elif not self._wanted or not self._may_start:
            return
        elif not running.can_be_fenced:
            self._why_none = (
                "only a command that begins with Python, without -I, -E or -S, can stand by"
            )
        elif is_due(running, activity):
            self._start(running.file(line.IMPORTS), launch, code)
        else:
            self._why_none = _NOT_READY

    def maintain_unplaced(self, launch: Launch, imports: Path, code: Collection[str]) -> None:
        """Start or poll a spare's standby process, which waits before its first use of the rank's place."""
        launch = launch.unplaced()
        if self._program is not None and self._program.launch != launch:
            self.dismiss(_NOT_READY)
            self._starts = 0
        if self._program is not None:
            self._look(self._program)
        elif self._may_start:
            self._start(imports, launch, code)

    def take(self, launch: Launch) -> tuple[Program | None, str]:
        """Hand over the standby process if it matches ``launch``, with the reason if the start will be cold."""
        if self._program is not None:
            self._look(self._program)
        if self._program is not None and (reason := _difference(self._program.launch, launch)):
            self.dismiss(reason)
        if self._program is not None:
            self._program.place(launch)
        program, reason = self._program, self._why_none
        self._program, self._fact, self._starts = None, None, 0
        if self._wanted and self._may_start:
            self._why_none = _NOT_READY
        if program is None:
            return None, reason
        return program, "" if program.waits_before else _NOT_READY

    def dismiss(self, why: str) -> None:
        """Kill the standby process, if any, and record ``why`` as the reason for a cold start."""
        program, self._program, self._fact = self._program, None, None
        if program is None:
            return
        self._why_none = why
        program.discard()

    def _start(self, imports: Path, launch: Launch, code: Collection[str]) -> None:
        self._starts += 1
        try:
            self._program = Program(launch, self._root)
            self._program.stand_by(imports, code, self._holds)
        except (OSError, InvalidSpec) as error:  # training continues without
            self._give_up(f"its standby process could not be started: {error}")
        else:
            self._fact = Standby(pid=self._program.pid, ready=False)

    def _look(self, program: Program) -> None:
        was_ready = bool(program.waits_before)
        program.listen()
        exit_code = program.exit_code()
        if program.why_unguarded and not self._has_told_unguarded:
            self._has_told_unguarded = True
            _tell_unguarded(program)
        if program.held is not None:
            self._replace_held(program.held)
        elif exit_code is not None and exit_code < 0:
            self.dismiss("its standby process was killed")
        elif exit_code is not None:
            error, _ = last_traceback(end_of_file(program.held_errors))
            self._give_up(f"its standby process exited on its own: {error or f'code {exit_code}'}")
        elif _held_bytes(program) > MAX_HELD_BYTES:
            self._give_up("its standby process prints too much before it has to wait")
        else:
            memory_bytes, ready = own_memory_bytes(program.pid), bool(program.waits_before)
            self._fact = Standby(pid=program.pid, ready=ready, memory_bytes=memory_bytes)
            if ready and not was_ready:
                log_line(
                    f"a standby process holds {memory_bytes / 2**20:.0f} MiB, and waits before the script "
                    f"{program.waits_before}"
                )

    def _note_early_read(self, program: Program, running: Program) -> None:
        """Have the next process told a variable for which this one waits with much left to import.

        A restart at the same size is the commoner one, and must not pay for the others.
        """
        name = program.waits_before.removeprefix("asks for ")
        if program.launch.is_placed or name not in program.launch.of_place:
            return
        if _count_imports(program) < MIN_IMPORTED_SHARE * _count_imports(running):
            self._read_early.add(name)
            log_line(
                f"the script needs {name} before it has imported its libraries, so the next standby process gets "
                "that, and cannot take over if it changes"
            )

    def _replace_held(self, held: Held) -> None:
        """Have the next process stop short of an effect in native code.

        This one could go on at its release, but with what that code had found out long before, and without its variables.
        """
        self._holds.append(held)
        culprit = f"the import of {held.preload}" if held.preload else "the script"
        reason = f"its standby process was stopped before {culprit} {held.reason}"
        if len(self._holds) >= MAX_HOLDS:
            self._give_up(reason)
            return
        self.dismiss(reason)
        self._starts -= 1
        instead = "leaves that import to the script" if held.preload else "only imports libraries"
        log_line(
            f"a standby process was stopped before {culprit} {held.reason}; the next one {instead}"
        )

    def _give_up(self, reason: str) -> None:
        self.dismiss(reason)
        self._starts, self._why_none = MAX_STARTS, reason
        log_line(f"this rank would start cold after a failure: {reason}")


def withheld(launch: Launch, read_early: Set[str]) -> tuple[str, ...]:
    """Return the variables that a rank's own standby process is not told, so that it can serve any number of ranks.

    If the script reads its place before most of its imports, the process is told that, and only the size is withheld.
    """
    if not launch.of_size or not read_early.isdisjoint(launch.of_size):
        return ()
    return launch.of_size if read_early else launch.of_place


def _count_imports(program: Program) -> int:
    with contextlib.suppress(OSError):
        return program.file(line.IMPORTS).read_bytes().count(b"\n")
    return 0


def _tell_unguarded(program: Program) -> None:
    """Say in the rank's log, and once on the terminal of its host, that standby processes run none of the user's code."""
    text = (
        "standby processes only import torch and run none of your code, "
        f"so a restart takes longer: {program.why_unguarded}"
    )
    tell_host(program.launch, text)


def _held_bytes(program: Program) -> int:
    with contextlib.suppress(OSError):  # the folder may have been cleaned
        return sum(
            path.stat().st_size for path in {program.file(line.HELD_OUTPUT), program.held_errors}
        )
    return 0


def is_due(running: Program, activity: Activity) -> bool:
    """Return whether a standby process can start without delaying the first step of ``running``."""
    now_s = time.monotonic()
    if activity.stepped_s is not None:
        return now_s - activity.stepped_s >= AFTER_STEP_S
    imports = running.file(line.IMPORTS)
    try:
        quiet_s = abs(time.time() - imports.stat().st_mtime)
        if quiet_s < AFTER_IMPORTS_S:
            return False
        if quiet_s >= WHILE_STARTING_S:
            return True
        if running.has_met:  # it may be loading its data, or compiling
            return now_s - activity.busy_s >= AFTER_IMPORTS_S
        return b"torch" not in imports.read_bytes()
    except OSError:
        return False


def _difference(prepared: Launch, wanted: Launch) -> str:
    wanted = wanted if prepared.is_placed else wanted.without(prepared.of_place)
    if changed := sorted(wanted.environment.items() ^ prepared.environment.items()):
        return f"the ranks have moved, and {changed[0][0]} is no longer what the standby process was given"
    if wanted.view != prepared.view:
        return f"{prepared.view.path.parent} was removed while the standby process waited"
    return ""
