"""The faults that make a run shrink or grow, each with a kill that may be aimed at the move itself."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable

from chaos.launcher.endings import QUICK_POLL_S, until
from chaos.launcher.hosts import TEMPORARY
from chaos.launcher.records import OfRank, Stepped, only, starts
from chaos.launcher.schedule import Aim, Fault, Kind, Successor
from chaos.launcher.scripts import rank
from chaos.launcher.site import Site, slot_name

STEP_MS = 3000
"""The length of a step while hosts join. The ranks must reach boundaries, but not the next fault."""
MOVE_S = 150.0
"""The longest wait for each stage of a move."""
_REQUEST = f"{TEMPORARY}/*/**/programs/*/grow"
"""The files by which workers ask their scripts to make room."""


async def settle(site: Site, world: int, after: int = 0) -> None:
    """Wait until ``world`` ranks train, in processes that have no testimony among the first ``after`` records."""
    old = {start.process for start in starts(site.history[:after])}

    def has_settled() -> bool:
        latest = only(Stepped, site.history)[-world:]
        fresh = {step.rank for step in latest if step.world == world and step.process not in old}
        return len(fresh) == world

    await until(has_settled, MOVE_S)


async def move(site: Site, index: int, struck: Callable[[str], None]) -> None:
    """Inflict a schedule's fault, and wait until the run trains on all hosts that it leaves.

    Args:
        struck: is called with the machine that is hit, for the fault and again for its aimed kill.
    """
    fault, seen = site.schedule.faults[index], len(site.history)
    (slot,) = fault.slots
    if fault.kind is Kind.HOST_JOINS:
        site.tell_ranks(rank.PACE, STEP_MS)
        struck(await _join(site, index, fault))
    else:
        struck(site.machines[slot].name)
        await _lose(site, fault.kind, slot)
    if fault.aim is not Aim.NONE and (victim := await _await_aim(site, fault, seen)):
        await asyncio.sleep(fault.delay_ms / 1000)
        seen = len(site.history)
        if fault.aim is Aim.NEW_HOST:
            struck(site.machines[slot].name)
            await site.lose(slot)
        else:
            struck(victim.machine)
            _kill(site, victim)
    await settle(site, site.schedule.worlds[index + 1], seen)


async def _join(site: Site, index: int, fault: Fault) -> str:
    (slot,), (name,) = fault.slots, fault.successors(index)
    if slot in site.machines:
        await site.lose(slot)
    # New names sort before the old ones, which must keep their ranks all the same.
    hostname = f"added-{name}" if fault.successor is Successor.NEW_NAME else slot_name(slot)
    await site.boot(slot, name, hostname, name)
    site.publish([slot])
    site.launch(slot)
    return name


async def _lose(site: Site, kind: Kind, slot: int) -> None:
    if kind in (Kind.HOST_KILL, Kind.POWER_LOSS):
        await site.lose(slot, is_silent=kind is Kind.POWER_LOSS)
    elif launcher := site.launchers.get(slot):
        if kind is Kind.LAUNCHER_KILL:
            del site.launchers[slot]
        number = signal.SIGKILL if kind is Kind.LAUNCHER_KILL else signal.SIGTERM
        launcher.machine.signal_command(launcher.process, number)


async def _await_aim(site: Site, fault: Fault, seen: int) -> OfRank | None:
    """Wait for the moment at which a kill is aimed, and return a rank that runs then, or None if it never comes."""
    if fault.aim in (Aim.NEW_RANK, Aim.NEW_HOST):
        count = len(starts(site.history[:seen]))
        await until(lambda: len(starts(site.history)) > count, MOVE_S)
        return next(iter(starts(site.history)[count:]), None)
    machines = site.machines.values()
    if not await until(lambda: any(machine.files(_REQUEST) for machine in machines), MOVE_S):
        return None
    steps = only(Stepped, site.history)
    if fault.aim is Aim.LAST_STEP:

        def has_stepped() -> bool:
            site.observe()
            return only(Stepped, site.history)[-1].step > steps[-1].step

        await until(has_stepped, MOVE_S, QUICK_POLL_S)
    return next(step for step in reversed(steps) if step.rank == fault.rank % steps[-1].world)


def _kill(site: Site, victim: OfRank) -> None:
    for machine in site.machines.values():
        if machine.name == victim.machine and (process := machine.process(victim.pid)):
            process.kill()
