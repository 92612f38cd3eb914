"""``python -m chaos.launcher.play FOLDER PROGRAM`` plays a folder's schedule under one launcher, and writes the history.

The process injects the faults and acts as the scheduler, which replaces what a fault has destroyed and nothing else. Each
play has its own process, and so its own mark. It removes what it has started when its stdin closes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import resource
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from chaos import leftovers
from chaos.launcher import endings, folders, moves
from chaos.launcher.hosts import Machine
from chaos.launcher.records import (
    GaveUp,
    Healed,
    Left,
    OfRank,
    Stepped,
    Struck,
    finishers,
    is_warm,
    only,
    starts,
)
from chaos.launcher.schedule import ENDINGS, LOSSES, OURS, STEPS_PER_FAULT, Fault, Kind, Successor
from chaos.launcher.scripts import rank
from chaos.launcher.site import Site, slot_name
from chaos.network import Network
from chaos.processes import own_mark

POLL_S = 0.05
STEP_MS, SLOW_STEP_MS = 40, 300
LEEWAY_STEPS = 4
"""How far training may run past a fault's step before the fault has struck."""
JOIN_S, CALM_S = 30.0, 4.0
"""The longest wait for new launchers to join before the next fault, and the time for a returned host to be noticed."""
CLEANUP_S, WARM_S = 10.0, 120.0
MAX_WAITS = 3
"""The length of a play after its last fault, in longest waits. This ends a run that restarts for ever."""


class Play:
    """The course of one schedule."""

    def __init__(self, site: Site) -> None:
        self._site, self._schedule = site, site.schedule
        self._is_faulty = self._is_ending = self._is_stuck = False

    async def run(self) -> None:
        """Play until all launchers have exited, or until waiting for them is pointless."""
        site = self._site
        self._hold(0, SLOW_STEP_MS)
        if self._schedule.keeps_state:
            site.mount()
        for slot in range(self._schedule.hosts):
            await site.boot(slot, f"m{slot}", slot_name(slot), f"m{slot}")
        is_late = self._schedule.faults[0].kind is Kind.LATE_DNS
        site.publish(range(is_late, self._schedule.hosts))
        for slot in site.machines:
            site.launch(slot)
        async with asyncio.TaskGroup() as tasks:
            faults = tasks.create_task(self._inflict_all())
            await self._watch()
            faults.cancel()
        site.search()
        if site.launchers:
            waiting = tuple(launcher.machine.name for launcher in site.launchers.values())
            site.history.append(GaveUp(at_s=site.now(), machines=waiting))
        elif site.program == OURS:
            machines = site.machines.values()
            await self._until(lambda: not any(map(Machine.leftovers, machines)), CLEANUP_S)
            site.history += [
                Left(at_s=site.now(), machine=machine.name, what=what)
                for machine in machines
                for what in machine.leftovers()
            ]

    async def _watch(self) -> None:
        site, longest_s = self._site, self._schedule.longest_wait_s
        stepped_s = faulty_s = 0.0
        while (site.launchers or self._is_ending) and not self._is_stuck:
            await asyncio.sleep(POLL_S)
            seen = len(site.history)
            site.observe()
            now_s = site.now()
            if self._is_faulty:
                stepped_s = faulty_s = now_s
            elif only(Stepped, site.history[seen:]):
                stepped_s = now_s
            if now_s > min(stepped_s + longest_s, faulty_s + MAX_WAITS * longest_s):
                return
            is_hopeless = len(site.launchers) < self._schedule.fewest and not self._is_faulty
            if site.program != OURS and (is_hopeless or finishers(site.history)):
                return  # all that matters of torchrun is whether it finishes

    async def _inflict_all(self) -> None:
        site = self._site
        ends = [*(fault.step for fault in self._schedule.faults[1:]), self._schedule.steps]
        if self._schedule.resizes:  # the run may have begun without a slow host
            self._hold(self._schedule.faults[0].step, SLOW_STEP_MS)
            await moves.settle(site, self._schedule.worlds[0])
        for index, (fault, end) in enumerate(zip(self._schedule.faults, ends, strict=True)):
            if fault.step:
                await self._until_joined(fault.step)
                if self._schedule.rehearses and site.program == OURS:
                    await self._until(lambda: is_warm(site.history), WARM_S)
                self._hold(fault.step + LEEWAY_STEPS, STEP_MS)
                await self._witnessed(Stepped, fault.step, len(site.history))
            self._is_faulty, before = True, len(site.history)
            # Ranks that a fault does not stop are to train for as long as it lasts.
            slow_ms = 1000 * (fault.lasts_s + fault.dns_s + CALM_S) / (STEPS_PER_FAULT * 0.6)
            site.tell_ranks(rank.PACE, max(round(slow_ms), SLOW_STEP_MS))
            await self._inflict(index, fault, end)
            site.history.append(Healed(at_s=site.now(), fault=index))
            if fault.kind in (Kind.OUTAGE, Kind.PAUSE) or fault.dns_s:
                await asyncio.sleep(CALM_S)
            self._is_faulty = False
            if fault.twice:
                await self._kill_rank(index, await self._next_start(before), 0)
                site.history.append(Healed(at_s=site.now(), fault=index))
        await self._until_joined(self._schedule.steps)
        self._hold(self._schedule.steps + 1, STEP_MS)

    async def _inflict(self, index: int, fault: Fault, end: int) -> None:
        site = self._site
        site.tell_ranks(rank.GATE, end)
        if self._schedule.resizes:
            await moves.move(site, index, lambda machine: self._struck(index, [machine]))
            return
        machines = [site.machines[slot] for slot in fault.slots]
        if fault.kind is Kind.LATE_DNS:
            self._struck(index, [site.machines[0].name])
            await asyncio.sleep(fault.lasts_s)
            site.publish([0])
        elif fault.kind in ENDINGS:
            await self._end_and_start_again(index, fault, machines)
        elif fault.kind in LOSSES:
            self._struck(index, [machine.name for machine in machines])
            await asyncio.gather(*(self._lose(fault.kind, slot) for slot in fault.slots))
            await asyncio.sleep(fault.lasts_s)
            if fault.successor is not Successor.NONE:
                await self._replace(index, fault, machines)
        elif fault.kind is Kind.OUTAGE:
            self._struck(index, [machine.name for machine in machines])
            await asyncio.gather(*(machine.plug(False) for machine in machines))
            await asyncio.sleep(fault.lasts_s)
            await asyncio.gather(*(machine.plug(True) for machine in machines))
        elif fault.kind is Kind.PAUSE:
            stopped = [process for machine in machines for process in machine.pause()]
            self._struck(index, [machine.name for machine in machines])
            await asyncio.sleep(fault.lasts_s)
            for process in stopped:
                process.signal(signal.SIGCONT)
        else:
            await self._fail_rank(index, fault)

    async def _end_and_start_again(
        self, index: int, fault: Fault, machines: Sequence[Machine]
    ) -> None:
        site, self._is_ending = self._site, True
        struck = partial(self._struck, index, [machine.name for machine in machines])
        self._is_stuck = not await endings.end(site, fault, struck)
        if self._is_stuck:
            await asyncio.Future()  # until the watch has given up
        if fault.successor is not Successor.SAME_HOST:
            await asyncio.gather(*map(site.lose, [*site.machines]))
        site.list_states()
        await self._replace(index, fault, machines)
        self._is_ending = False

    async def _fail_rank(self, index: int, fault: Fault) -> None:
        steps = only(Stepped, self._site.history)
        wanted = fault.rank % steps[-1].world
        victim = next(step for step in reversed(steps) if step.rank == wanted)
        if fault.kind is Kind.RANK_KILL:
            await self._kill_rank(index, victim, fault.lasts_s)
            return
        self._struck(index, [victim.machine])
        order = self._site.control / "order"
        order.write_text(json.dumps([fault.aborts, fault.lasts_s]))
        prefix = rank.LOST if fault.kind is Kind.DEVICE_LOST else rank.ERROR
        order.rename(order.with_name(prefix + victim.machine))
        await asyncio.sleep(fault.lasts_s)

    async def _kill_rank(self, index: int, victim: OfRank, late_s: float) -> None:
        """Kill a rank. If the news is to be late, its parent stalls meanwhile, as on a host that is short of memory."""
        for machine in self._site.machines.values():
            if machine.name == victim.machine and (process := machine.process(victim.pid)):
                parents = [p for p in machine.processes() if late_s and p.pid == process.parent]
                self._struck(index, [machine.name])
                for parent in parents:
                    parent.signal(signal.SIGSTOP)
                process.kill()
                await asyncio.sleep(late_s)
                for parent in parents:
                    parent.signal(signal.SIGCONT)
                return

    async def _lose(self, kind: Kind, slot: int) -> None:
        site = self._site
        if kind is not Kind.LAUNCHER_KILL:
            await site.lose(slot, is_silent=kind is Kind.POWER_LOSS)
        elif launcher := site.launchers.pop(slot, None):
            launcher.machine.signal_command(launcher.process, signal.SIGKILL)

    async def _replace(self, index: int, fault: Fault, lost: Sequence[Machine]) -> None:
        site = self._site
        for slot, former, name in zip(fault.slots, lost, fault.successors(index), strict=True):
            if slot not in site.machines:
                # New names sort before the old ones and after them, which changes the order of the ranks.
                new_name = f"{('added', 'reserve')[(slot + fault.step) % 2]}-{name}"
                hostname = new_name if fault.successor is Successor.NEW_NAME else former.hostname
                port = former.port if fault.successor is Successor.SAME_HOST else name
                await site.boot(slot, name, hostname, port)
        if not fault.dns_s:
            site.publish(fault.slots)
        for slot in fault.slots:
            site.launch(slot)
        await asyncio.sleep(fault.dns_s)
        site.publish(fault.slots)

    def _struck(self, index: int, machines: Sequence[str]) -> None:
        site = self._site
        site.history.append(
            Struck(
                at_s=site.now(),
                fault=index,
                machines=tuple(machines),
                launchers=len(site.launchers),
            )
        )

    def _hold(self, gate: int, step_ms: int) -> None:
        self._site.tell_ranks(rank.GATE, gate)
        self._site.tell_ranks(rank.PACE, step_ms)

    async def _until_joined(self, gate: int) -> None:
        self._hold(gate, SLOW_STEP_MS)
        launchers = self._site.launchers.values()
        await self._until(lambda: all(launcher.has_joined for launcher in launchers), JOIN_S)

    async def _witnessed(self, kind: type[OfRank], step: int, seen: int) -> OfRank:
        """Wait for a rank to testify to this step or a later one, after the first ``seen`` records."""
        history = self._site.history
        while True:
            for record in only(kind, history[seen:]):
                if record.step >= step:
                    return record
            seen = len(history)
            await asyncio.sleep(POLL_S)

    async def _next_start(self, seen: int) -> OfRank:
        """Wait for the first testimony of a process that has none among the first ``seen`` records."""
        history = self._site.history
        count = len(starts(history[:seen]))
        await self._until(lambda: len(starts(history)) > count, math.inf, POLL_S)
        return starts(history)[count]

    async def _until(
        self, condition: Callable[[], bool], timeout_s: float, poll_s: float = 4 * POLL_S
    ) -> None:
        deadline_s = self._site.now() + timeout_s
        while not condition() and self._site.now() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(poll_s)


async def play(folder: Path, program: str) -> None:
    """Play a folder's schedule, and write the history even if the play is interrupted."""
    schedule, task = folders.read_schedule(folder), asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()

    def interrupt() -> None:
        loop.remove_reader(sys.stdin)
        task.cancel()

    loop.add_reader(sys.stdin, interrupt)
    ports = [f"m{slot}" for slot in range(schedule.hosts)] + [
        name
        for index, fault in enumerate(schedule.faults)
        if fault.successor in (Successor.SAME_NAME, Successor.NEW_NAME)
        for name in fault.successors(index)
    ]
    network = Network(own_mark(), ports)
    site = Site(schedule, program, folder / program, network, folder / folders.PRODUCT)
    try:
        await network.set_up()
        await Play(site).run()
    finally:
        loop.remove_reader(sys.stdin)
        history = sorted(site.history, key=lambda record: record.at_s)
        folders.write_history(folder, program, history)
        site.keep_node_logs()
        await leftovers.remove_of(network.mark)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # ranks abort
    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(play(Path(sys.argv[1]), sys.argv[2]))
