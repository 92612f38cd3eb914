"""Runs a user's script with two ranks on hollow GPUs, injects each fault in turn, and counts the recoveries."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import msgspec

from bench import torchrun
from bench.gpus.counts import Call, Counts, Fault, Stamp, counts_of
from bench.gpus.programs.marks import STAMPS
from bench.gpus.users import RETRIES_S, User
from bench.parts import Say
from bench.processes import Broken, descendants, kill_tree, within
from distroml.client import AsyncClient
from distroml.client.types import ClusterWorker
from distroml.local_cluster import free_ports
from tests.hollow import Host, Network
from tests.hollow.building import python

OURS, TORCHRUN = "distroml.launcher", "torch.distributed.run"
RANKS = 2
LOOK_S, TIMEOUT_S = 0.2, 600.0
CALM_STEPS = 20
"""The steps before each fault, from which DistroML learns how long a step takes."""
RECOVERED_STEPS = 3
"""The steps that show a recovery. An aborted collective may let one end with garbage."""
STEADY_LOOKS = 5
"""For how many seconds in a row the standby processes must be ready. A spare is cold until it gets its orders."""
VARIABLES = {
    # As in a run that is hours old, all rehearsals are over before the first fault.
    OURS: {"DISTROML_REHEARSE_AFTER": "0"},
    TORCHRUN: torchrun.OWN_STORES,
}


async def count(
    user: User, launcher: str, place: Path, patience_s: float, say: Say
) -> dict[Fault, Counts]:
    """Return the counts of each of a user's faults. A hang is given up if nothing has happened after ``patience_s``."""
    counted = {}
    async with AsyncExitStack() as stack:
        run = _Run(user, launcher, place, stack)
        await run.start()
        for fault in user.faults:
            await run.settle()
            counted[fault] = await run.suffer(fault, patience_s if fault is Fault.HANG else None)
            say(f"{user.name}, {launcher}, {fault}: {counted[fault]}")
    return counted


class _Run:
    """The launchers of one run: on one host, or on two with a third as the spare."""

    def __init__(self, user: User, launcher: str, place: Path, stack: AsyncExitStack) -> None:
        self._user, self._launcher, self._place, self._stack = user, launcher, place, stack
        self._network, self._stamps = Network(place / "network"), place / "stamps"
        self._stamps.touch()
        self._nodes = min(user.hosts, RANKS)
        (self._port,) = free_ports(1)
        self._hosts: dict[str, tuple[Host, torchrun.Torchrun]] = {}
        """The living hosts by their directory. The first has the rendezvous endpoint, without which torchrun ends."""

    async def start(self) -> None:
        for _ in range(self._nodes):
            await self._add_host()
        await self._until(lambda: len(self._newest()) == RANKS, "the first step")
        if self._nodes > 1:
            await self._add_host()

    async def settle(self) -> None:
        """Wait until the ranks train steadily, and whatever prepares for a failure has finished."""
        now_s = time.monotonic()
        await self._until(lambda: self._has_stepped(now_s, CALM_STEPS), "calm steps")
        if self._launcher != OURS:
            return
        _, first = next(iter(self._hosts.values()))
        if not (found := re.search(r"at (\S+), token in (\S+)\n", first.errors())):
            raise Broken(f"the launcher has named no address: {first.said()}")
        token, steady = Path(found[2]).read_text().strip(), 0  # noqa: ASYNC240
        async with AsyncClient(found[1], token=token) as client, within(TIMEOUT_S, "the standbys"):
            while steady < STEADY_LOOKS:
                await asyncio.sleep(1)
                workers = (await client.workers())["workers"]
                wanted = RANKS + len(self._hosts) - self._nodes
                steady = steady + 1 if sum(map(_is_prepared, workers)) >= wanted else 0

    async def suffer(self, fault: Fault, patience_s: float | None) -> Counts:
        """Inject a fault, and count what happens until all ranks train again."""
        before = self._newest()
        endpoint = next(iter(self._hosts))
        victim = max(before, key=lambda stamp: (stamp.host != endpoint, stamp.rank))
        host, launcher = self._hosts[victim.host]
        known, fault_s = len(self._network.calls("context", "connect")), time.monotonic()
        if fault is Fault.LINK:
            host.fail_link()
        elif fault is Fault.RANK:
            os.kill(victim.pid, signal.SIGKILL)
        elif fault is Fault.HANG:
            host.stall(victim.rank % len(host.uuids))
        else:
            del self._hosts[victim.host]
            _freeze(launcher.pid)
            # Hollow NCCL reports a peer as soon as its process has gone.
            noticing = asyncio.get_running_loop().call_later(RETRIES_S, kill_tree, victim.pid)
            self._stack.callback(noticing.cancel)
        calls: list[Call] = []

        def is_over() -> bool:
            now_s, logged = time.monotonic(), self._network.calls("context", "connect")
            calls.extend(Call(call.name, call.pid, now_s) for call in logged[known + len(calls) :])
            if calls:
                return self._has_stepped(calls[0].at_s, RECOVERED_STEPS)
            return patience_s is not None and now_s - fault_s > patience_s

        await self._until(is_over, f"the recovery from {fault}")
        if not calls:
            return Counts(waited_s=time.monotonic() - fault_s, is_cut_short=True)
        after = self._newest()
        born_s = {stamp.pid: _born_s(stamp.pid) for stamp in after}
        return counts_of(fault_s, before, after, calls, born_s)

    async def _add_host(self) -> None:
        number, gpus = len(self._hosts), RANKS // self._nodes
        host = Host(self._place / f"host-{number}", gpus, self._network)
        (folder := host.directory / "work").mkdir()
        options = ["--nnodes", str(self._nodes), "--nproc-per-node", str(gpus)]
        options += ["--rdzv-backend", "c10d", "--rdzv-endpoint", f"127.0.0.1:{self._port}"]
        options += ["--rdzv-id", "bench", "--rdzv-conf", f"is_host={int(number == 0)}"]
        options += ["--in-place"] * (self._launcher == OURS and self._user.program == "trainer")
        variables = {STAMPS: str(self._stamps), "PYTHONPATH": str(torchrun.ROOT)}
        # A launcher is killed before it can clean up, and the paths of its sockets must be short.
        temporary = self._stack.enter_context(
            tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        )
        launched = torchrun.launched(
            options,
            [f"{__package__}.programs.{self._user.program}"],
            Path(temporary),
            host.environ() | variables | VARIABLES[self._launcher],
            self._launcher,
            polls_fast=False,
            max_restarts=None if self._launcher == OURS else torchrun.MAX_RESTARTS,
            folder=folder,
            python=python(),
        )
        self._hosts[str(host.directory)] = host, await self._stack.enter_async_context(launched)

    def _all_stamps(self) -> list[Stamp]:
        lines = self._stamps.read_bytes().rpartition(b"\n")[0]
        return msgspec.json.Decoder(Stamp).decode_lines(lines)

    def _newest(self) -> list[Stamp]:
        return list({stamp.rank: stamp for stamp in self._all_stamps()}.values())

    def _has_stepped(self, since_s: float, steps: int) -> bool:
        """Return whether the present process of each rank has completed this many steps since a moment."""
        pids = [stamp.pid for stamp in self._all_stamps() if stamp.at_s > since_s]
        return all(pids.count(stamp.pid) >= steps for stamp in self._newest())

    async def _until(self, holds: Callable[[], bool], what: str) -> None:
        launchers = [launcher for _, launcher in self._hosts.values()]
        ends_s = time.monotonic() + TIMEOUT_S
        while not holds():
            if ended := [launcher for launcher in launchers if launcher.has_ended]:
                raise Broken(f"{self._launcher} ended before {what}: {ended[0].said()}")
            if time.monotonic() > ends_s:
                raise Broken(f"waited {TIMEOUT_S:g} s for {what}: {launchers[0].said()}")
            await asyncio.sleep(LOOK_S)


def _is_prepared(worker: ClusterWorker) -> bool:
    """Return whether a rank's or a spare's standby process has its imports, and no rehearsal is under way."""
    spare, standby = worker.get("spare"), worker.get("standby")
    if not standby or not standby["ready"]:
        return False
    if spare:
        later = (turn["readiness"] for turn in spare.get("later", []))
        return "rehearsing" not in (spare["readiness"], *later)
    return worker["current"] and bool(standby.get("is_warm") or not standby.get("rehearsal_pid"))


def _freeze(launcher: int) -> None:
    """Silence a host as a power failure does, without closing its connections."""
    for pid in (launcher, *descendants(launcher)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)


def _born_s(pid: int) -> float:
    """Return when a process was created, on the monotonic clock (proc(5): stat, field 22)."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.monotonic() - age_s
