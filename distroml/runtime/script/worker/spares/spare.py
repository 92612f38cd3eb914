"""A script's worker before its first rank. It keeps standby processes, and reports nothing but their readiness.

One rehearses as each rank that the agent names, and is used only in exactly that place. A plain one has not been told its
rank, and saves the imports in any place.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Collection
from pathlib import Path

from msgspec.structs import replace

from distroml.errors import DistroMLError
from distroml.model.layout.script_facts import LaterRehearsal, Readiness, SpareFact
from distroml.model.reports import WorkerPhase
from distroml.runtime.control.messages import Join, Rehearse
from distroml.runtime.control.worker_side.error_text import summary_of
from distroml.runtime.control.worker_side.link import Position
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.context import POLL_S, WorkerContext
from distroml.runtime.script.worker.processes.descendants import send
from distroml.runtime.script.worker.processes.program import Launch, Sharing
from distroml.runtime.script.worker.processes.standby.log_lines import log_line
from distroml.runtime.script.worker.progress.staying import as_script_sees
from distroml.runtime.script.worker.spares.turn import Interrupted, Turn
from distroml.runtime.workspace.workdir.layout import RunDirectory


class Spare:
    """The supervisor of a worker's standby processes until it gets a rank."""

    def __init__(self, context: WorkerContext) -> None:
        self._context, self._manager = context, context.manager
        self._run = RunDirectory(Path(context.plan.run_dir))
        self._imports = Path(
            context.plan.run_dir, "workers", str(context.plan.worker), line.IMPORTS
        )
        self._order: Rehearse | None = None
        self._turns: dict[int, Turn] = {}
        """The turns by rank, in their order."""
        self._has_imports = False
        self._position = Position(0, WorkerPhase.SPARE, step=0, epoch=0)

    def wait(self) -> None:
        """Prepare until there is a rank to take. An error only ends the preparation, and recurs then if it matters.

        At the return, only the process that has rehearsed as that rank is left, so it finds its memory free when it wakes.
        """
        context, standby = self._context, self._manager.standby
        context.link.phase(self._position)
        with contextlib.suppress(Interrupted):
            try:
                self._manager.install(self._check)
                while True:
                    self._report(self._follow(context.orders.rehearse))
                    self._pause()
            except (DistroMLError, OSError, ValueError) as error:
                log_line(f"this spare has prepared nothing: {summary_of(error)}")
                standby.dismiss("its spare could not prepare")
                self._keep(())
                self._manager.kill()
                while True:
                    self._order = context.orders.rehearse
                    self._report({}, summary_of(error))
                    self._pause()
        join = context.orders.wait_for_join(after=0)
        if (turn := self._turns.get(join.rank)) is not None:
            turn.stop_fetching()
            standby.rehearsal = turn.rehearsal
            self._take_role(turn.order)  # its launch is compared before the ranks tell their roles
        self._keep([join.rank] if suits(self._order, join) else [])
        self._manager.kill()  # an installer may be running, and the others' children may be left

    def _check(self) -> None:
        if self._context.orders.has_join:
            raise Interrupted

    def _pause(self) -> None:
        self._check()
        self._context.alarm.wait(POLL_S)
        self._check()

    def _follow(self, order: Rehearse | None) -> dict[int, Readiness]:
        """Bring the standby processes in line with the agent's order, and return how far each rank's rehearsal is."""
        manager = self._manager
        if order is None or not manager.wants_standby:
            self._order = order
            return {}
        if order is not self._order:
            self._take(order)
        turns = [*self._turns.values()]
        first = turns[0]
        if not first.launch.runs_python:
            return {}
        readiness: dict[int, Readiness] = {}
        for turn in turns:
            is_next = Readiness.REHEARSING not in readiness.values()
            if turn is first or (is_next and turn.order.handover.recording is not None):
                self._fetch(turn)
            is_due = turn is not first or order.is_urgent or turn.rehearsal.is_due(turn.launch)
            sharing = Sharing(
                has_device=turn.order.has_device,
                sleeps=len(turns) > 1,
                is_beside_sleepers=any(other.rehearsal.program for other in turns),
            )
            may_start = is_next and is_due and not any(other.is_under_way for other in turns)
            readiness[turn.order.join.rank] = turn.follow(sharing, may_start=may_start)
        if self._has_imports:
            manager.standby.maintain_unplaced(first.launch, self._imports, manager.folder.code)
        return readiness

    def _fetch(self, turn: Turn) -> None:
        if (notes := turn.fetch()) is not None and not self._has_imports:
            self._imports.write_bytes(notes.imports_for(turn.launch))
            self._has_imports = True

    def _take(self, order: Rehearse) -> None:
        """Prepare for a new order, and keep the rehearsals that still fit."""
        manager, orders = (
            self._manager,
            {wanted.join.rank: wanted for wanted in (order, *order.later)},
        )
        manager.prepare_spare(self._check)
        self._order = order
        self._keep(orders)
        for rank, wanted in orders.items():
            launch = self._launch_of(wanted)
            turn = self._turns.pop(rank, None)
            self._turns[rank] = turn or Turn(
                self._run, manager.standby.new_rehearsal(), wanted, launch
            )
            self._turns[rank].update(wanted, launch)
        manager.standby.rehearsal = self._turns[order.join.rank].rehearsal

    def _take_role(self, order: Rehearse) -> None:
        join = order.join
        if (launcher := self._manager.launcher) is not None:
            own = launcher.greeting.role
            launcher.learn_roles([own if role is None else role for role in order.roles], join.rank)
            launcher.bind(join.local_rank)

    def _launch_of(self, order: Rehearse) -> Launch:
        self._take_role(order)
        join = order.join
        if self._context.plan.spec.in_place:
            join = as_script_sees(join, order.local_ranks)
        return self._manager.launch_of(replace(join, host=join.host or self._context.plan.host))

    def _keep(self, ranks: Collection[int]) -> None:
        """End the turns of all other ranks. Their processes are killed together, since each takes a while to exit."""
        ended = [self._turns.pop(rank) for rank in [*self._turns] if rank not in ranks]
        for turn in ended:
            turn.stop_fetching()
            if (program := turn.rehearsal.program) is not None and program.exit_code() is None:
                send(program.tree(), signal.SIGKILL)
        for turn in ended:
            turn.rehearsal.forget()

    def _report(self, readiness: dict[int, Readiness], why_cold: str = "") -> None:
        order, spare = self._order, None
        slots = [turn.rehearsal for turn in self._turns.values()]
        if order is not None:
            ranks = [wanted.join.rank for wanted in (order, *order.later)]
            first, *later = (
                LaterRehearsal(rank=rank, readiness=readiness.get(rank, Readiness.COLD))
                for rank in ranks
            )
            spare = SpareFact(
                generation=order.join.generation,
                rank=first.rank,
                readiness=first.readiness,
                later=tuple(later),
                why_cold=next((str(slot.obstacle) for slot in slots if slot.obstacle), why_cold),
            )
        if (standby := self._manager.standby.fact) is not None:
            later_bytes = sum(slot.held_bytes for slot in slots[1:])
            standby = replace(standby, memory_bytes=standby.memory_bytes + later_bytes)
        position = self._position._replace(spare=spare, standby=standby)
        if position != self._position:
            self._position = position
            self._context.link.progress(position)


def suits(order: Rehearse | None, join: Join) -> bool:
    """Return whether the recordings of a spare's last order are those of the generation before the one that it joins.

    In a generation that the spare has not seen running, all ranks may have restarted and recorded anew.
    """
    return order is not None and order.join.generation + 1 == join.generation
