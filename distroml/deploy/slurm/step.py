"""The job step in which the nodes run: one srun with a ``task`` on each host."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from typing import Final

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.host.slurm import Gpus
from distroml.deploy.slurm import task
from distroml.deploy.slurm.layout import Offer, Plan
from distroml.deploy.slurm.state import StateDirectory
from distroml.errors import UNDECODABLE, Unavailable

START_LIMIT_S: Final = 600.0
"""The timeout for node startup. Loading torch from one file system on many hosts takes minutes."""
POLL_S: Final = 0.5
STOP_LIMIT_S: Final = 50.0
"""The timeout for srun to exit, slightly above a node's own shutdown limit."""
_SRUN: Final = (
    *("srun", "--ntasks-per-node=1", "--input=all", "--export=ALL", "--mpi=none"),
    "--cpu-bind=none",  # a task's workers use all that its host was given
    # The loss of one task must not end the others.
    *("--no-kill", "--wait=0", "--kill-on-bad-exit=0"),
)
_SHARES: Final = (
    *("SLURM_CPUS_PER_", "SRUN_CPUS_PER_", "SLURM_GPUS", "SLURM_TRES_", "SLURM_NTASKS_PER_"),
    *("SLURM_GPU_BIND", "SLURM_EXACT"),
)
"""Prefixes of the variables that are removed from srun's environment.

They would limit our single task per host to the resources of one of the Slurm job's tasks.
"""


class Step:
    """A running srun, and what its tasks have reported."""

    def __init__(self, srun: Process, say: Callable[[str], None]) -> None:
        assert srun.stdin is not None
        assert srun.stdout is not None
        self._srun, self._input = srun, srun.stdin
        self._failure = ""
        self.offers: list[Offer] = []
        self.ended = asyncio.create_task(self._listen(srun.stdout, say))

    def start_nodes(self, plan: Plan) -> None:
        self._input.write(msgspec.json.encode(plan) + b"\n")

    async def wait_for(self, missing: Callable[[], Awaitable[Collection[str]]]) -> None:
        """Poll ``missing`` until it returns no hosts.

        Raise Unavailable if a task fails, srun exits, or ``START_LIMIT_S`` passes.
        """
        deadline = time.monotonic() + START_LIMIT_S
        while hosts := await missing():
            if self._failure or self.ended.done():
                raise Unavailable(self._failure or "srun has ended; see its messages above.")
            if time.monotonic() > deadline:
                raise Unavailable(
                    f"The nodes on {', '.join(sorted(hosts))} were not ready within {START_LIMIT_S:g} s; "
                    "see logs/ in the state directory."
                )
            await asyncio.sleep(POLL_S)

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
                self.offers.append(decode_json(line.lstrip(" :0123456789"), type=Offer))
            except UNDECODABLE:
                self._failure = self._failure or line.partition(task.FAILED)[2]
                say(line)


@contextlib.asynccontextmanager
async def running(
    state: StateDirectory, hosts: Collection[str], gpus: Gpus, say: Callable[[str], None]
) -> AsyncIterator[Step]:
    """Start one task per host, and yield the Slurm job step once all have reported their slots and ports.

    Several sets of srun options are tried until the tasks get all of the allocation's ``gpus``. The last set is used
    even if they get fewer. On exit, the tasks and their nodes are stopped.

    Raises:
        Unavailable: a host failed, or took too long.
    """
    # With --overlap the owner may start steps beside ours.
    choices = [["--overlap"]]
    if gpus.per_host:
        # Override an inherited --gpus-per-task. This is only a fallback, because a step that requests GPUs inherits no
        # other generic resources.
        choices.append(["--overlap", f"--gpus-per-node={gpus.per_host}"])
    # With --overlap, a step does not get all GPUs requested by --gpus. Before Slurm 26.05.3 it also loses the GPUs on
    # sockets where the job has no CPU.
    choices.append([f"--gpus={gpus.total}"])
    for options in choices:
        async with _started(state, hosts, options, say) as step:
            # Nodes without slots need no GPUs, and old Slurm versions report none to tasks.
            granted_gpus = sum(offer.gpus for offer in step.offers if offer.slots)
            if 0 < granted_gpus < gpus.total and options is not choices[-1]:
                continue
            if "--overlap" not in options:
                say(
                    f"srun gave the nodes {granted_gpus} of {gpus.total} GPUs. Steps beside them need --overlap."
                )
            yield step
            return


@contextlib.asynccontextmanager
async def _started(
    state: StateDirectory,
    hosts: Collection[str],
    options: Sequence[str],
    say: Callable[[str], None],
) -> AsyncIterator[Step]:
    # Scripts use these variables to choose their number of data loader processes.
    for_workers = [
        f"{name}={text}" for name, text in os.environ.items() if name.startswith("SLURM_CPUS_PER_")
    ]
    srun = await asyncio.create_subprocess_exec(
        *(*_SRUN, *options, f"--nodes={len(hosts)}", f"--ntasks={len(hosts)}"),
        *("env", *for_workers, sys.executable, "-P", "-m", task.__name__, str(state.root)),
        env={name: text for name, text in os.environ.items() if not name.startswith(_SHARES)},
        stdin=PIPE,
        stdout=PIPE,
        start_new_session=True,  # under salloc, Ctrl-C must leave the nodes time to save
    )
    step = Step(srun, say)

    async def silent() -> set[str]:
        return set(hosts) - {offer.host for offer in step.offers}

    try:
        await step.wait_for(silent)
        yield step
    finally:
        await step.stop()
