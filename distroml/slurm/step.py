"""The job step in which the nodes run: one srun with a ``task`` on each host."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable
from typing import Final

import msgspec

from distroml.errors import UNDECODABLE, Unavailable
from distroml.slurm import task
from distroml.slurm.layout import Offer, Plan
from distroml.slurm.state import StateDirectory

STOP_LIMIT_S: Final = 50.0
"""A little more than a node may take."""
_SRUN: Final = (
    *("srun", "--ntasks-per-node=1", "--input=all", "--export=ALL", "--mpi=none"),
    # A task's workers use all that its host was given, and the owner may start steps beside it.
    *("--cpu-bind=none", "--overlap"),
    # The loss of one task must not end the others.
    *("--no-kill", "--wait=0", "--kill-on-bad-exit=0"),
)


class Step:
    """A running srun, and what its tasks have said."""

    def __init__(self, srun: Process, say: Callable[[str], None]) -> None:
        assert srun.stdin is not None
        assert srun.stdout is not None
        self._srun, self._input = srun, srun.stdin
        self._failure = ""
        self.offers: list[Offer] = []
        self.ended = asyncio.create_task(self._listen(srun.stdout, say))

    def start_nodes(self, plan: Plan) -> None:
        self._input.write(msgspec.json.encode(plan) + b"\n")

    def check(self) -> None:
        """Raises Unavailable if a task has failed or srun has ended."""
        if self._failure or self.ended.done():
            raise Unavailable(self._failure or "srun has ended; its messages above say why.")

    async def stop(self) -> None:
        self._input.close()
        try:
            await asyncio.wait_for(self._srun.wait(), STOP_LIMIT_S)
        except TimeoutError:
            self._srun.terminate()  # it kills its tasks

    async def _listen(self, lines: asyncio.StreamReader, say: Callable[[str], None]) -> None:
        async for raw in lines:
            line = raw.decode(errors="replace").rstrip()
            try:
                # With SLURM_LABELIO, lines begin with the number of their task.
                self.offers.append(msgspec.json.decode(line.lstrip(" :0123456789"), type=Offer))
            except UNDECODABLE:
                self._failure = self._failure or line.partition(task.FAILED)[2]
                say(line)


@contextlib.asynccontextmanager
async def running(
    state: StateDirectory, hosts: int, say: Callable[[str], None]
) -> AsyncIterator[Step]:
    """Start the tasks; afterwards stop them and their nodes."""
    srun = await asyncio.create_subprocess_exec(
        *(*_SRUN, f"--nodes={hosts}", f"--ntasks={hosts}"),
        *(sys.executable, "-P", "-m", task.__name__, state.root),
        stdin=PIPE,
        stdout=PIPE,
        start_new_session=True,  # under salloc, Ctrl-C must leave the nodes time to save
    )
    step = Step(srun, say)
    try:
        yield step
    finally:
        await step.stop()
