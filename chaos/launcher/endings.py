"""The faults that end a whole run with ``--state-dir``, after which the scheduler starts the same command again."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable

from chaos.launcher.records import Listed, Stepped, only
from chaos.launcher.schedule import BALLAST_MIB, GRACE_S, Fault, Kind
from chaos.launcher.scripts import rank
from chaos.launcher.site import Launcher, Site

STEP_MS = 1500
"""The length of a step during an ending. Even on a busy machine, a signal reaches a rank before its next step is over."""
DEADLINE_S = 22
"""The notice that a deadline gives. The launcher writes about 15 seconds ahead of it."""
WRITE_S = 30.0
"""The longest wait for a write at the interval."""
EXIT_S = GRACE_S + 60.0
"""The longest wait for the launchers to exit. It covers their wait for a missing host, and restarts after an exception."""
POLL_S, QUICK_POLL_S = 0.05, 0.001


async def end(site: Site, fault: Fault, struck: Callable[[], None]) -> bool:
    """End the run as a fault says, and return whether all launchers are gone.

    Args:
        struck: is called at the moment from which the checkers count.
    """
    site.tell_ranks(rank.PACE, STEP_MS)
    if fault.kind in (Kind.KILL_ALL, Kind.KILL_IN_WRITE, Kind.FULL_DISK):
        await until(lambda: any(seen.whole for seen in only(Listed, site.history)), WRITE_S)
    if fault.kind is Kind.KILL_IN_WRITE:
        await _until_written_to(site)
    elif fault.kind is Kind.FULL_DISK:
        _fill_disk(site, leaves_some=not fault.utterly)
    struck()
    await _strike(site, fault)
    has_ended = await until(lambda: not site.launchers, EXIT_S)
    site.state_disk.empty()
    for name in (rank.BUG, rank.HANG, rank.DEADLINE):
        for path in site.control.glob(f"{name}*"):
            path.unlink()
    return has_ended


async def _strike(site: Site, fault: Fault) -> None:
    last = only(Stepped, site.history)[-1]
    victim = fault.rank % last.world
    match fault.kind:
        case Kind.EXCEPTION:
            site.tell_ranks(f"{rank.BUG}{victim}", last.step + 2)
            return
        case Kind.HANG:
            site.tell_ranks(f"{rank.HANG}{victim}", 0)
            await asyncio.sleep(2 * STEP_MS / 1000)
        case Kind.DEADLINE:
            (site.control / rank.DEADLINE).write_text(f"{time.time() + DEADLINE_S}\n")
            await asyncio.sleep(DEADLINE_S)
        case Kind.HOST_MISSING:
            await site.lose(fault.rank % site.schedule.hosts, is_silent=fault.utterly)
    if fault.kind in (Kind.DEADLINE, Kind.KILL_ALL, Kind.KILL_IN_WRITE):
        await asyncio.gather(*(site.lose(slot) for slot in [*site.machines]))
        return
    launchers = [*site.launchers.values()]
    for launcher in launchers if fault.rank % 2 else reversed(launchers):
        _signal(launcher, fault.kind)
        await asyncio.sleep(fault.lasts_s)


def _signal(launcher: Launcher, kind: Kind) -> None:
    machine = launcher.machine
    if kind is Kind.SIGNAL_ALL:
        for process in machine.processes():
            process.signal(signal.SIGTERM)
    elif kind is Kind.CTRL_C:
        for process in machine.processes():
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(process.pid) == launcher.process.pid:
                    process.signal(signal.SIGINT)
    else:
        machine.signal_command(launcher.process, signal.SIGTERM)


def _fill_disk(site: Site, *, leaves_some: bool) -> None:
    """Leave no room at all, or room for the beginning of a write."""
    spare = site.state_disk.path / "spare"
    spare.write_bytes(bytes(leaves_some * BALLAST_MIB * 2**20 // 2))
    site.state_disk.fill()
    spare.unlink()


async def _until_written_to(site: Site) -> None:
    """Wait until a further state has got a folder for its packs, which takes it a few milliseconds to fill."""
    packs = site.state_folder / "packs"
    before = set(packs.glob("*"))
    await until(lambda: bool(set(packs.glob("*")) - before), WRITE_S, QUICK_POLL_S)


async def until(condition: Callable[[], bool], timeout_s: float, poll_s: float = POLL_S) -> bool:
    """Wait until a condition holds or the time is up, and return whether it holds."""
    deadline_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(poll_s)
    return condition()
