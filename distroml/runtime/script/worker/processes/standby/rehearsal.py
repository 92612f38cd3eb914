"""The standby process that rehearses: it runs the script's setup and first steps against a rank's recorded collectives.

It can only continue from the other ranks' state. The plain standby process therefore stays, for a restart of all ranks.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from pathlib import Path

from msgspec.structs import replace

from distroml.common.host.capacity import capacity
from distroml.common.host.memory import claims
from distroml.common.host.usage import memory_in_use
from distroml.errors import InvalidSpec
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.worker.processes.program import Launch, Program, Recording, Sharing
from distroml.runtime.script.worker.processes.standby import room
from distroml.runtime.script.worker.processes.standby.devices import uses_accelerator
from distroml.runtime.script.worker.processes.standby.log_lines import log_line
from distroml.runtime.script.worker.processes.standby.watchdog import Watchdog
from distroml.runtime.script.worker.progress.failure import end_of_file, last_traceback
from distroml.spec.scripts import rehearsal_delay_s

MAX_STARTS = 3
"""The limit on starts per generation of a rehearsal that keeps being killed, as by the OOM killer."""


class RehearsalSlot:
    """The manager of the process that rehearses as one rank. A spare has one for each of its turns.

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
        self.obstacle: Obstacle | None = None
        """Why no process rehearses although the script has a recovery that could use one."""
        self._skips_steps = False
        """Whether the script's steps have failed in a rehearsal. Its setup alone is still worth rehearsing."""
        self._bar: Obstacle | None = None
        self._watchdog: Watchdog | None = None
        self._claim_asleep: claims.Claim | None = None
        """What a process that sleeps claims once it is warm. It wakes only when the other sleepers are gone."""
        self.killed_pids: deque[int] = deque(maxlen=MAX_STARTS)
        """The last processes that a watchdog has killed, and which therefore explain none of the kernel's kills."""

    @property
    def pids(self) -> tuple[int, ...]:
        return () if self.program is None else (self.program.pid,)

    @property
    def held_bytes(self) -> int:
        return 0 if self._watchdog is None else self._watchdog.held_bytes

    def maintain(self, running: Program, launch: Launch, *, has_stepped: bool = True) -> None:
        """Take over the running script's recording, and start or poll the rehearsal.

        Args:
            has_stepped: whether the script has made a step in this generation. Until then, it needs all cores.
        """
        if (news := running.take_recording()) is not None:
            self._trains_since_s = self._trains_since_s or time.monotonic()
            if isinstance(news, Obstacle):
                self.forget()
                self._give_up(news)
            # After a warm takeover, it is the setup that was replayed. Spares would begin again for it.
            elif self.recording is None:
                self.recording = replace(news, peak_bytes=room.peak_bytes(running.pid))
                self._starts, self.obstacle = 0, None
        if self.program is not None and self.program.launch != launch:
            self.dismiss()  # a survivor has another place now
        if self.program is not None:
            self._look(self.program)
        elif self.recording and has_stepped and self._starts < MAX_STARTS and self.is_due(launch):
            if uses_accelerator(running.pid):
                self._give_up(NotWarm.NO_FREE_GPU())
                return
            peak_bytes = max(self.recording.peak_bytes, room.peak_bytes(running.pid))
            self.start(launch, replace(self.recording, peak_bytes=peak_bytes))

    def adopt(self, recording: Recording) -> None:
        """Take another rank's recording, as a spare does."""
        self.forget()
        self.recording, self._starts, self.obstacle = recording, 0, None
        self._trains_since_s = self._trains_since_s or time.monotonic()

    def maintain_spare(self, launch: Launch, sharing: Sharing, *, may_start: bool) -> None:
        """Start the rehearsal against the adopted recording if it ``may_start``, and end one for another place."""
        if self.program is not None and self.program.launch != launch:
            self.dismiss()
            self._starts = 0
        if self.recording and may_start and self.program is None and self._starts < MAX_STARTS:
            self.start(launch, self.recording, sharing)

    def start(self, launch: Launch, recording: Recording, sharing: Sharing | None = None) -> None:
        """Begin a rehearsal if the host has the memory. With a device, it stands in for no rank of this host."""
        sharing = sharing or Sharing()
        if self._bar:
            self._give_up(self._bar)
            return
        self._starts += 1
        limits, environment = capacity(), launch.environment
        ranks = 0 if sharing.has_device else int(environment.get("LOCAL_WORLD_SIZE", 1))
        needs = room.needs_of(recording.peak_bytes, ranks, memory_in_use(limits))
        try:
            with claims.claims_in(self._root) as others:
                if obstacle := room.why_no_room(needs, room.room_bytes(limits, others)):
                    self._give_up(obstacle)
                    return
                self.program = program = Program(launch, self._root)
                program.rehearse(recording, sharing, skips_steps=self._skips_steps)
                claim = claims.Claim(program.pid, needs.peak_bytes, room.group_of(limits))
                claims.add(program.generation_lock.directory, claim)
                self._claim_asleep = replace(claim, expected_bytes=0) if sharing.sleeps else None
            is_paced = rehearsal_delay_s(environment) > 0
            program.yield_to_rank(math.inf)
            self._watchdog = Watchdog(
                program, limits, needs, is_paced=is_paced, before_kill=self.killed_pids.append
            )
        except (OSError, InvalidSpec) as error:  # training continues without
            self._give_up(NotWarm.NOT_STARTED(error=str(error)))

    def is_warm(self, launch: Launch) -> bool:
        """Return whether a process has finished its rehearsal as the rank that ``launch`` describes."""
        if self.program is not None:
            self._look(self.program)
        return self.program is not None and self.program.is_warm and self.program.launch == launch

    def take(self) -> Program:
        """Hand over the process, for which ``is_warm`` has just held."""
        self._end_watchdog()
        program, self.program, self._starts = self.program, None, 0
        assert program is not None
        claims.withdraw(program.generation_lock.directory)
        return program

    def dismiss(self) -> None:
        """Kill the process, if any."""
        self._end_watchdog()
        program, self.program = self.program, None
        if program is not None:
            program.discard()

    def forget(self) -> None:
        """Drop the process and the recording, as when all ranks restart, and their setup may turn out differently."""
        self.dismiss()
        self.recording = None

    def bar(self, obstacle: Obstacle) -> None:
        """End the present rehearsal, and start no other for the rest of the run."""
        self.forget()
        self._bar = obstacle

    def is_due(self, launch: Launch) -> bool:
        """Return whether the script has trained for long enough that a rehearsal pays."""
        trained_s = time.monotonic() - (self._trains_since_s or math.inf)
        return trained_s >= rehearsal_delay_s(launch.environment)

    def _end_watchdog(self) -> None:
        watchdog, self._watchdog = self._watchdog, None
        if watchdog is not None:
            watchdog.close()

    def _look(self, program: Program) -> None:
        was_warm = program.is_warm
        exit_code = program.exit_code()
        program.listen()
        if self._watchdog and self._watchdog.obstacle:
            self._give_up(self._watchdog.obstacle)
        elif program.refusal:
            self._has_failed(program, program.refusal)
        elif exit_code is not None and exit_code < 0 and self._starts < MAX_STARTS:
            self.dismiss()
        elif exit_code is not None and exit_code < 0:
            self._give_up(NotWarm.KILLED(count=MAX_STARTS, signal=-exit_code))
        elif exit_code is not None:
            error, _ = last_traceback(end_of_file(program.held_errors))
            obstacle = NotWarm.SCRIPT_ENDED(error=error or f"code {exit_code}")
            self._has_failed(program, obstacle)
        elif program.is_warm and not was_warm:
            log_line("a standby process has rehearsed, and is warm")
            if self._claim_asleep is not None:
                with contextlib.suppress(OSError), claims.claims_in(self._root):
                    claims.add(program.generation_lock.directory, self._claim_asleep)

    def _has_failed(self, program: Program, obstacle: Obstacle) -> None:
        """Try again without steps if a loop has failed in those, and otherwise give up."""
        if self._skips_steps or program.snapshot_interval is None:
            self._give_up(obstacle)
        else:
            self.dismiss()
            self._skips_steps, self._starts = True, self._starts - 1
            log_line(f"a standby process will rehearse only the setup, and no step: {obstacle}")

    def _give_up(self, obstacle: Obstacle) -> None:
        self.dismiss()
        self._starts, self.obstacle = MAX_STARTS, obstacle
        log_line(f"no standby process rehearses: {obstacle}")
