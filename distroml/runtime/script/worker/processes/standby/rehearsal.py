"""The standby process that rehearses: it runs the script's setup and first steps against a rank's recorded collectives.

It can only continue from the other ranks' state. The plain standby process therefore stays, for a restart of all ranks.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from pathlib import Path

from distroml.errors import InvalidSpec
from distroml.runtime.script.worker.processes.program import Launch, Program, Recording
from distroml.runtime.script.worker.processes.standby.log_lines import log_line
from distroml.runtime.script.worker.progress.failure import end_of_file, last_traceback

AFTER_VARIABLE = "DISTROML_REHEARSE_AFTER"
AFTER_S = 60.0
"""How long a script trains before a rehearsal begins. A shorter run would end before the process is warm."""
MAX_STARTS = 3
"""The limit on starts per generation of a rehearsal that keeps being killed, as by the OOM killer."""


def delay_s(environment: Mapping[str, str]) -> float:
    """Return how long a script with this environment trains before a rehearsal begins; infinity for never.

    Raises:
        InvalidSpec: ``AFTER_VARIABLE`` is invalid.
    """
    value = environment.get(AFTER_VARIABLE, "").strip()
    if value in ("", "never"):
        return math.inf if value else AFTER_S
    if not value.isdecimal():
        raise InvalidSpec(
            f"{AFTER_VARIABLE} is {value!r}; set it to a whole number of seconds or to 'never', or leave it out.",
            field="env",
        )
    return float(value)


class RehearsalSlot:
    """The manager of a worker's rehearsing process, of which there is at most one.

    Args:
        root: the parent of the run's program directories.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self.program: Program | None = None
        self.recording: Recording | None = None
        """What this rank's script has recorded. It outlives the script as long as the ranks keep their setup."""
        self._trains_since_s: float | None = None
        self._starts = 0
        self.why_none = ""
        """Why no process rehearses although the script has a recovery that could use one, as "reason; advice"."""

    @property
    def pids(self) -> tuple[int, ...]:
        return () if self.program is None else (self.program.pid,)

    def maintain(self, running: Program, launch: Launch) -> None:
        """Take over the running script's recording, and start or poll the rehearsal."""
        if (news := running.take_recording()) is not None:
            self.forget()
            if isinstance(news, str):
                self._give_up(news)
            else:
                self.recording, self._starts, self.why_none = news, 0, ""
                self._trains_since_s = self._trains_since_s or time.monotonic()
        if self.program is not None and self.program.launch != launch:
            self.dismiss()  # a survivor has another place now
        if self.program is not None:
            self._look(self.program)
        elif self.recording is not None and self._is_due(launch):
            self.start(launch, self.recording)

    def start(self, launch: Launch, recording: Recording, *, has_device: bool = False) -> None:
        """Begin a rehearsal. With ``has_device``, no rank uses the accelerator that the script will choose."""
        self._starts += 1
        try:
            self.program = Program(launch, self._root)
            self.program.rehearse(recording, has_device=has_device)
        except (OSError, InvalidSpec) as error:  # training continues without
            self._give_up(f"the process could not be started: {error}")

    def is_warm(self, launch: Launch) -> bool:
        """Return whether a process has finished its rehearsal as the rank that ``launch`` describes."""
        if self.program is not None:
            self._look(self.program)
        return self.program is not None and self.program.is_warm and self.program.launch == launch

    def take(self) -> Program:
        """Hand over the process, for which ``is_warm`` has just held."""
        program, self.program, self._starts = self.program, None, 0
        assert program is not None
        return program

    def dismiss(self) -> None:
        """Kill the process, if any."""
        program, self.program = self.program, None
        if program is not None:
            program.discard()

    def forget(self) -> None:
        """Drop the process and the recording, as when all ranks restart, and their setup may turn out differently."""
        self.dismiss()
        self.recording = None

    def _is_due(self, launch: Launch) -> bool:
        trained_s = time.monotonic() - (self._trains_since_s or math.inf)
        return self._starts < MAX_STARTS and trained_s >= delay_s(launch.environment)

    def _look(self, program: Program) -> None:
        was_warm = program.is_warm
        exit_code = program.exit_code()
        program.listen()
        if program.refusal:
            self._give_up(program.refusal)
        elif exit_code is not None and exit_code < 0:
            self.dismiss()
        elif exit_code is not None:
            error, _ = last_traceback(end_of_file(program.held_errors))
            self._give_up(f"the script ended in its rehearsal: {error or f'code {exit_code}'}")
        elif program.is_warm and not was_warm:
            log_line("a standby process has rehearsed, and is warm")

    def _give_up(self, reason: str) -> None:
        self.dismiss()
        self._starts, self.why_none = MAX_STARTS, reason
        log_line(f"no standby process rehearses: {reason}")
