"""Runs ``train`` under three launchers of one rank each, and times its recoveries by its stamps."""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from bench import torchrun
from bench.launchers import Stamp, stamps_in
from bench.processes import Broken, kill_tree, within
from bench.real.timing import TIMEOUT_S, Run
from distroml.client import AsyncClient
from distroml.local_cluster import free_ports

HOSTS, SETTLING_STEPS, POLL_S = 3, 4, 0.2


class Measured(NamedTuple):
    """The seconds until the next completed step, which they include."""

    shrink_s: float
    """From the kill of the third host."""
    killed_rank_s: float
    """From the kill of one of the two ranks that remain."""
    growth_s: float
    """From the last step before the third host is taken back."""


async def resized(place: Path, arguments: Sequence[str], *, is_warm: bool) -> Measured:
    """Lose a host, kill a rank, and start the host again. With ``is_warm``, the standby processes have rehearsed."""
    async with AsyncExitStack() as stack:
        hosts = _Hosts(Run(place), stack, f"{HOSTS - 1}:{HOSTS}", arguments, is_warm=is_warm)
        launchers = await hosts.start_all()
        before = await hosts.settle(HOSTS)
        shrink_s = await hosts.time_to_step(before, partial(kill_tree, launchers[-1].pid))
        before = await hosts.settle(HOSTS - 1)
        kill = partial(os.kill, before.pid, signal.SIGKILL)
        killed_rank_s = await hosts.time_to_step(before, kill)
        before = await hosts.settle(HOSTS - 1)
        await hosts.start(HOSTS - 1)
        first = await hosts.first_step_after(before)
        last = [stamp for stamp in stamps_in(hosts.run.stamps) if stamp.pid == before.pid][-1]
        if first.step != last.step + 1:
            raise Broken(f"the run grew after step {last.step}, and went on with {first.step}")
        return Measured(shrink_s, killed_rank_s, first.at_s - last.at_s)


async def replaced_s(place: Path, arguments: Sequence[str], *, is_warm: bool) -> float:
    """Return the seconds from the kill of one of two hosts until a spare has completed a step in its place."""
    async with AsyncExitStack() as stack:
        hosts = _Hosts(Run(place), stack, str(HOSTS - 1), arguments, is_warm=is_warm)
        launchers = await hosts.start_all()
        before = await hosts.settle(HOSTS - 1, has_spare=True)
        return await hosts.time_to_step(before, partial(kill_tree, launchers[before.rank].pid))


class _Hosts:
    """The launchers of one run, which end with ``stack``."""

    def __init__(
        self,
        run: Run,
        stack: AsyncExitStack,
        nnodes: str,
        arguments: Sequence[str],
        *,
        is_warm: bool,
    ) -> None:
        self.run, self._stack, self._is_warm = run, stack, is_warm
        self._script = [f"{__package__}.train", f"--stamps={run.stamps}", *arguments]
        (port,) = free_ports(1)
        self._options = (
            f"--nnodes {nnodes} --local-addr 127.0.0.1 --master-addr 127.0.0.1 --master-port {port}"
        )
        self._environ = {
            "DISTROML_RUN_KEY": secrets.token_hex(32),
            "DISTROML_REHEARSE_AFTER": "0" if is_warm else "never",
            "GLOO_SOCKET_IFNAME": "lo",
            "PYTHONPATH": str(torchrun.ROOT),
        }
        self._client: AsyncClient

    async def start(self, number: int) -> torchrun.Torchrun:
        # A launcher is killed before it can clean up.
        temporary = self._stack.enter_context(tempfile.TemporaryDirectory())
        launched = torchrun.launched(
            f"{self._options} --node-rank {number}".split(),
            self._script,
            self.run.folder,
            {**self._environ, "TMPDIR": temporary},
            "distroml.launcher",
            polls_fast=False,
            max_restarts=None,
            folder=self.run.folder,
        )
        return await self._stack.enter_async_context(launched)

    async def start_all(self) -> list[torchrun.Torchrun]:
        """Start the launchers, and connect to the API of the first."""
        launchers = [await self.start(number) for number in range(HOSTS)]
        async with within(TIMEOUT_S, "the address of the API"):
            while not (found := re.search(r"at (\S+), token in (\S+)\n", launchers[0].errors())):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        token = (await asyncio.to_thread(Path(found[2]).read_text)).strip()
        self._client = await self._stack.enter_async_context(AsyncClient(found[1], token=token))
        return launchers

    async def settle(self, ranks: int, *, has_spare: bool = False) -> Stamp:
        """Wait for some steps and for the standby processes, and return the stamp of a step that has just ended."""
        first = (await self.run.next()).step
        await self.run.until(lambda stamp: stamp.step >= first + SETTLING_STEPS)
        pids = {stamp.rank: stamp.pid for stamp in stamps_in(self.run.stamps)}
        pauses = [self.run.pause_file(pids[rank]) for rank in range(ranks)]
        begun, done = ("rehearsal_pid", "is_warm") if self._is_warm else ("pid", "ready")
        await self._await_standbys(begun, ranks)
        for file in pauses:  # the standby processes get the cores
            file.touch()
        await self._await_standbys(done, ranks + has_spare)
        for file in pauses:
            file.unlink()
        await self.run.next()
        return await self.run.next()

    async def time_to_step(self, before: Stamp, fault: Callable[[], None]) -> float:
        """Return the seconds from a fault until the process of ``before`` has a successor that has completed a step."""
        began_s = time.monotonic()
        fault()
        return (await self.first_step_after(before)).at_s - began_s

    async def first_step_after(self, before: Stamp) -> Stamp:
        """Wait for the first step of the process that replaces that of ``before``."""
        stamps = await self.run.until(lambda stamp: stamp.pid != before.pid)
        first = next(stamp for stamp in stamps if stamp.pid == stamps[-1].pid)
        if first.step == 1:
            raise Broken("the script began again at its first step")
        return first

    async def _await_standbys(self, field: str, count: int) -> None:
        async with within(TIMEOUT_S, f"the standby processes' {field}"):
            while True:
                workers: Any = (await self._client.workers())["workers"]
                if sum(bool((each["standby"] or {}).get(field)) for each in workers) >= count:
                    return
                await asyncio.sleep(POLL_S)
