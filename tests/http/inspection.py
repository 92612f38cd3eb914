"""Stands in for the ranks of a node in memory; ``tests/runtime/inspection`` has real ones."""

from __future__ import annotations

from distroml.model import Job
from distroml.model.jobs.evidence.stacks import MAIN_THREAD, Stack, Stacks
from distroml.runtime.inspection import wire
from distroml.runtime.inspection.glances import glance_of


class Inspection:
    """Rank 0 is in a function that has the job's name, and each command prints that job's id."""

    async def stacks(self, job: Job, *, force: bool) -> Stacks:
        frames = (f"train.py:1 in {job.name}",)
        return Stacks(stacks=(Stack(ranks=(0,), thread=MAIN_THREAD, frames=frames),))

    async def glance(self, job: Job, *, force: bool) -> wire.Glance:
        return glance_of(await self.stacks(job, force=force))

    async def start_exec(self, node: str, request: wire.StartExec) -> None:
        pass

    async def read_output(self, node: str, request: wire.ReadOutput) -> wire.Output:
        return wire.Output(request.name.job_id.encode(), b"", 0)

    async def write_input(self, node: str, request: wire.WriteInput) -> wire.Written:
        return wire.Written(request.offset + len(request.data), request.eof)

    async def end_exec(self, node: str, request: wire.EndExec) -> None:
        pass
