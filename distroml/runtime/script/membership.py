"""A script's part in one generation: the ranks meet, all start at once, and each is watched until it ends or is to leave."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from distroml.reports import Marks, ProgramEnd, WorkerOutcome, WorkerPhase
from distroml.runtime.control.console import say
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.link import ControlLink, Position
from distroml.runtime.control.meetings import BarrierTimeout, NotMet
from distroml.runtime.control.messages import Join, Rendezvous, WorkerPlan
from distroml.runtime.control.protocol import address_key
from distroml.runtime.script import contract, programs
from distroml.runtime.script.alarm import Alarm
from distroml.runtime.script.failure import end_of, end_of_file
from distroml.runtime.script.orders import Orders
from distroml.runtime.script.place import Place
from distroml.runtime.script.processes import end_all
from distroml.runtime.script.programs import Folders, Program
from distroml.runtime.script.tenancy import await_vacancy

LOOK_S = 0.2
"""How often a script is looked at while nothing happens."""
GRACE_S = 30.0
"""How long a script that is asked to end may take; torchrun gives as much."""
MEET_S = 60.0
START, ENDED = "start", "ended"
"""Barriers of a generation: all may begin; all have done their work."""


class Left(NamedTuple):
    """Why a rank is not part of its generation any more, although its work is not done."""

    reason: str
    program_end: ProgramEnd | None = None


class Membership:
    """One rank of one generation.

    Args:
        left_at: when this worker had left the generation before.
    """

    def __init__(
        self,
        join: Join,
        plan: WorkerPlan,
        link: ControlLink,
        orders: Orders,
        alarm: Alarm,
        folders: Folders,
        left_at: float | None,
    ) -> None:
        self._join, self._plan, self._link = join, plan, link
        self._orders, self._alarm, self._folders = orders, alarm, folders
        self._marks = Marks(left_at=left_at)
        self._program: Program | None = None
        self._phase = WorkerPhase.CONNECTING
        self._place: Place | None = None
        self.step = join.resume_step

    def live(self) -> WorkerOutcome | Left:
        """Until the script is done, has failed, or is to stop.

        Raises:
            DistroMLError: it cannot be started.
            StillThere: something of an earlier generation does not end.
        """
        self._link.meetings.join(self._join.generation)
        self._tell(WorkerPhase.CONNECTING)
        try:
            told = self._meet()
        except NotMet as error:
            return Left(str(error))
        self._mark(met_at=host_time())
        self._program = self._start(told)
        self._mark(restored_at=host_time(), source="its own files")
        self._tell(WorkerPhase.TRAINING)
        try:
            return self._watch(self._program)
        finally:
            end_all()

    def close(self) -> None:
        """Offer the other ranks nothing any more."""
        if self._place is not None:
            self._place.close()

    def stay(self) -> None:
        """Be there for the others until all have done their work, or the generation is over."""
        self._link.meetings.arrive(ENDED)
        if self._join.rank == 0:
            self._wait(ENDED)

    # --- before it starts --------------------------------------------------------------------------------------

    def _meet(self) -> dict[str, str]:
        """Find the others; what the script is told, once no process of an earlier generation is left on any node.

        Raises:
            NotMet: the generation is over.
        """
        join = self._join
        self._place = place = Place(join.host or self._plan.host, keeps_store=join.rank == 0)
        self._publish(" ".join(filter(None, (place.address, place.store))))
        wanted = [address_key(join.generation, rank) for rank in range(join.world_size)]
        found = self._orders.wait_for_keys(join.generation, wanted)
        if len(found) < len(wanted):
            raise NotMet(f"generation {join.generation} is over")
        places = [value.decode().split() for value in found]
        await_vacancy(self._folders.locks, join.generation)
        self._link.meetings.arrive(START)
        self._wait(START)
        return contract.of_rank(
            self._plan, join, str(self._folders.error_file)
        ) | contract.of_generation(join, places[0][1], [one[0] for one in places])

    def _publish(self, value: str) -> None:
        key = address_key(self._join.generation, self._join.rank)
        self._orders.feed(key, value.encode())
        self._link.send(Rendezvous(key=key, value=value.encode()))

    def _wait(self, barrier: str) -> None:
        """Wait for all ranks, however long they take: the coordinator decides what is too long.

        Raises:
            NotMet: the generation is over.
        """
        while True:
            if self._orders.is_over(self._join.generation):
                raise NotMet(f"generation {self._join.generation} is over")
            try:
                self._link.meetings.wait(barrier, MEET_S)
                return
            except BarrierTimeout as error:
                say(str(error))

    def _start(self, told: Mapping[str, str]) -> Program:
        again = self._join.generation > 1
        return programs.start(self._plan, self._folders, self._join.generation, told, again=again)

    # --- while it runs -----------------------------------------------------------------------------------------

    def _watch(self, program: Program) -> WorkerOutcome | Left:
        generation, orders = self._join.generation, self._orders
        while True:
            self._alarm.wait(LOOK_S)
            exit_code = program.exit_code()
            if orders.is_over(generation):
                return Left(f"the agent ended generation {generation}")
            if exit_code is not None:
                return self._ended(program, exit_code)
            if orders.is_to_end(generation):
                return self._end_in_order(program)

    def _ended(self, program: Program, exit_code: int) -> WorkerOutcome | Left:
        """The script ended by itself."""
        if exit_code == 0:
            return self._outcome()
        output = end_of_file(Path(self._plan.log_path), program.log_begins)
        end = end_of(exit_code, host_time(), self._folders.error_file, output)
        return Left("its script failed", end)

    def _end_in_order(self, program: Program) -> WorkerOutcome | Left:
        """Have the script end in good order: it may save its state before."""
        generation, orders = self._join.generation, self._orders
        program.terminate()
        ends_s = time.monotonic() + GRACE_S
        while program.exit_code() is None and not orders.is_over(generation):
            if time.monotonic() >= ends_s:
                say(f"the script did not end within {GRACE_S:g} s of SIGTERM, and is killed")
                break
            self._alarm.wait(LOOK_S)
        return self._outcome(stopped=True)

    def _outcome(self, *, stopped: bool = False) -> WorkerOutcome:
        return WorkerOutcome(
            step=self.step,
            epoch=0,
            state_digest="",
            sample_digest="",
            metrics={},
            stopped=stopped,
            checkpoint_step=None,
        )

    # --- telling -----------------------------------------------------------------------------------------------

    def _mark(self, **marks: object) -> None:
        self._marks = msgspec.structs.replace(self._marks, **marks)

    def _tell(self, phase: WorkerPhase) -> None:
        self._phase = phase
        self._link.phase(self._position(), self._marks)

    def _position(self) -> Position:
        pid = self._program.pid if self._program is not None else None
        return Position(self._join.generation, self._phase, self.step, 0, program_pid=pid)
