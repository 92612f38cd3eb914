"""A worker's part in the warm recovery of a loop, in which every rank has a survivor or a process that has rehearsed.

A survivor is only held at first. It discards its step once the rendezvous has shown that no rank must start a process.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.model.reports import CRASHES, fatal_signal, is_peer_connection_error
from distroml.runtime.accelerators.health.device_errors import is_error_of_nccl, network_error_in
from distroml.runtime.control.messages import Join
from distroml.runtime.control.worker_side.barriers import BarrierTimeout, WorkerBarriers
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.processes.addresses import Offer, given_up
from distroml.runtime.script.worker.processes.alarm import Alarm
from distroml.runtime.script.worker.processes.manager import ProcessManager
from distroml.runtime.script.worker.processes.program import Program
from distroml.runtime.script.worker.processes.standby.log_lines import tell_host

PATIENCE_S, PATIENCE_STEPS = 10.0, 3
"""How long a survivor may take to its boundary: these seconds, and as many of its steps."""
POLL_S: Final = 0.2
_BARRIER: Final = "warm"


def why_restart(offers: Sequence[Offer]) -> Obstacle | None:
    """Return why all ranks must restart, or None if each has a process that can load the snapshot."""
    if any(offer.last_start.is_again for offer in offers):
        return NotWarm.SAME_ERROR()
    if objection := next(filter(None, (offer.objection for offer in offers)), None):
        return objection
    cold = [rank for rank, offer in enumerate(offers) if not offer.is_warm]
    return NotWarm.COLD_RANK(rank=cold[0]) if cold else None


def objection_of(program: Program) -> Obstacle | None:
    """Return why a restart might continue from a later step than this script's snapshot, or None."""
    if program.snapshot_interval is not None and program.risk is not None:
        return NotWarm.SNAPSHOT_MAY_BE_OLDER()
    is_save_newer = program.prefers_save and program.has_saved_since_snapshot
    return NotWarm.SAVE_IS_NEWER() if is_save_newer else None


class WarmRecovery:
    """One worker's decisions about warm recoveries, for its lifetime."""

    def __init__(self, manager: ProcessManager, barriers: WorkerBarriers, alarm: Alarm) -> None:
        self._manager, self._barriers, self._alarm = manager, barriers, alarm
        self.is_under_way = False
        """Whether the present generation has begun with a warm recovery."""
        self._was_under_way = False
        self._held: Program | None = None
        self._armed: Program | None = None
        self._objection: Obstacle | None = None
        self._given_up: Obstacle | None = None
        self._step_s = 0.0

    @property
    def holds_script(self) -> bool:
        return self._held is not None and self._held is self._manager.program

    def watch(self, step_s: float) -> None:
        """Follow the running script, and let it wait for a decision instead of failing once that could help.

        On GPUs it can at once, since a failed link needs no new process. Otherwise a rehearsal must be due.
        """
        program, launch = self._manager.program, self._manager.launch
        if program is None or launch is None:
            return
        self._objection, self._step_s = objection_of(program), step_s or self._step_s
        if program.joins_gpus or self._manager.standby.rehearsal.is_due(launch):
            self.arm()

    def arm(self) -> bool:
        """Let the script wait for a decision if it loses its peers, and return whether it could then stay."""
        program = self._manager.program
        if program is None or not program.can_stay or self._given_up:
            return False
        if self._armed is not program:
            self._armed = program
            program.order(line.ARM)
        return not objection_of(program)

    def hold(self, *, is_planned: bool) -> bool:
        """Keep the script alive at the end of its generation if it may stay, and return whether it is."""
        program = self._manager.program
        if program is None or not program.can_stay or program.exit_code() is not None:
            return False
        is_worth = self.holds_script or is_planned or self._armed is program
        if self._given_up or not is_worth or self._manager.await_shutdown():
            return False
        if not self.holds_script:
            self._held = program
            program.order(line.HOLD)
        return True

    def offer(self, join: Join) -> tuple[bool, Obstacle | None]:
        """Return whether this rank has a process that could continue, and any reason for all ranks to restart."""
        self._was_under_way, self.is_under_way = self.is_under_way, False
        return self._can_stay(join) or self._has_warm_standby(
            join
        ), self._given_up or self._objection

    def settle(
        self,
        join: Join,
        offers: Sequence[Offer],
        check: Callable[[], None],
        kill: Callable[[], None],
    ) -> bool:
        """Decide with all ranks whether the generation begins warm. If so, its processes are at their boundaries.

        Args:
            check: raises if the generation is over.
            kill: kills the script.
        """
        if earlier := given_up(join, offers):
            self._bar(earlier)
        obstacle = earlier or why_restart(offers)
        if not obstacle:
            if self.holds_script and not (self._can_stay(join) and self._await_boundary(check)):
                kill()
            is_ready = self.holds_script or self._has_warm_standby(join)
            if cold := self._meet(0 if is_ready else join.rank + 1, check):
                obstacle = NotWarm.RANK_CANNOT_STAY(rank=cold - 1)
        self.is_under_way = not obstacle
        if obstacle and self.holds_script:
            kill()
        if (
            obstacle
            and join.rank == 0
            and (self._given_up or any(offer.is_warm for offer in offers))
        ):
            say(f"distroml: all ranks restart, since {obstacle}")
        if obstacle and offers[join.rank].is_warm and self._manager.launch is None:
            text = f"this spare was warm, but must restart with all other ranks, since {obstacle}"
            tell_host(self._manager.launch_of(join), text)
        return self.is_under_way

    def begin(self) -> None:
        """Note that the generation's script runs."""
        self._held, self._objection = None, None

    def give_up_if_failed(
        self, program: Program, exit_code: int, error: str, last_words: str
    ) -> Obstacle | None:
        """Make all ranks restart if a warm script has failed before its first checked step, and return the reason.

        The restart shows whether the error is the script's own. A kill and its echoes say nothing about the process,
        and neither does a link that fails again. A timeout may come from a call that it has skipped.

        Args:
            error: the script's error, if it has exited with one.
            last_words: what its output says about its end, also after a signal.
        """
        obstacle = program.refusal
        is_own = fatal_signal(exit_code) in CRASHES or (
            error and not is_peer_connection_error(error)
        )
        is_link = is_error_of_nccl(network_error_in(last_words) or "")
        if is_own and not (obstacle or is_link):
            obstacle = NotWarm.FIRST_STEP_FAILED(error=error or "it crashed")
        if not obstacle:
            return None
        self._manager.last_start = replace(self._manager.last_start, given_up=obstacle)
        return obstacle

    def _bar(self, obstacle: Obstacle) -> None:
        if self._was_under_way:
            self._given_up = NotWarm.EARLIER_FAILURE(cause=obstacle)
            self._manager.standby.rehearsal.bar(self._given_up)

    def _can_stay(self, join: Join) -> bool:
        program = self._manager.program
        if program is None or not self.holds_script or program.exit_code() is not None:
            return False
        return program.launch == self._manager.launch_of(join)

    def _has_warm_standby(self, join: Join) -> bool:
        """Return whether a process has rehearsed for a rollback. One that has rehearsed for a replay can only join survivors."""
        rehearsal = self._manager.standby.rehearsal
        program = rehearsal.program
        return (
            program is not None
            and rehearsal.is_warm(self._manager.launch_of(join))
            and program.rolls_back
        )

    def _await_boundary(self, check: Callable[[], None]) -> bool:
        """Make the survivor discard its step, and return whether it has come to its boundary in time."""
        program = self._held
        assert program is not None
        program.order(line.DISCARD)
        ends_s = time.monotonic() + PATIENCE_S + PATIENCE_STEPS * self._step_s
        ends_s += line.ABORT_S * program.joins_gpus
        while True:
            exit_code = program.exit_code()
            program.read_messages()  # they are about steps that will be repeated
            if program.is_warm and exit_code is None:
                program.generation_lock.mark_idle()
                return True
            if exit_code is not None or time.monotonic() >= ends_s:
                late = "it has failed" if exit_code is not None else "it takes too long"
                obstacle = program.refusal or NotWarm.NOT_DISCARDED(problem=late)
                say(f"distroml: this rank's process cannot stay, since {obstacle}")
                return False
            check()
            self._alarm.wait(POLL_S, [program.pipe.descriptor])

    def _meet(self, value: int, check: Callable[[], None]) -> int:
        self._barriers.arrive(_BARRIER, value)
        while True:
            check()
            with suppress(BarrierTimeout):
                return self._barriers.wait(_BARRIER, POLL_S)
