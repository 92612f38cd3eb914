"""The batch step of an allocation: start the cluster, run its jobs, save them in time, and requeue.

Saving only avoids losing steps. If this process is killed at any point, the next allocation resumes from the last
checkpoints.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from msgspec.structs import replace

from distroml.client import AsyncClient, Json
from distroml.client.job_document import shown_status, steps
from distroml.client.login.credentials_file import FILE_VARIABLE
from distroml.common.host import slurm
from distroml.common.host.slurm import Allocation
from distroml.deploy.slurm import layout, receivers, request, runs, step
from distroml.deploy.slurm.cluster import Cluster, started
from distroml.deploy.slurm.request import Request
from distroml.deploy.slurm.state import StateDirectory
from distroml.errors import ConfigError, Conflict, DistroMLError, Unavailable
from distroml.model import TERMINAL, JobStatus

EXIT_UNFINISHED: Final = os.EX_TEMPFAIL
POLL_S: Final = 1.0
PROGRESS_INTERVAL_S: Final = 60.0
STALL_LIMIT_S: Final = 120.0
"""How long lost hosts may block all jobs before the allocation is abandoned."""
LAST_OUTPUT_LIMIT_S: Final = 10.0


class Interruption(StrEnum):
    """Why an allocation ends before its jobs."""

    TIME_LIMIT = "The time limit is near"
    HOSTS_LOST = "Too many hosts were lost"
    TERMINATED = "The allocation was terminated"


_SIGNALS: Final = {
    signal.SIGUSR1: Interruption.TIME_LIMIT,
    signal.SIGTERM: Interruption.TERMINATED,
    signal.SIGINT: Interruption.TERMINATED,
}


@dataclass(kw_only=True)
class Batch:
    """The driver of one Slurm allocation, which runs a cluster from a locked state directory."""

    allocation: Allocation
    state: StateDirectory
    arguments: Sequence[str]
    """The arguments for ``distroml submit``. If empty, the cluster runs until the allocation ends."""
    save_timeout_s: float
    max_requeues: int
    say: Callable[[str], None]
    _interruption: Interruption | None = field(default=None, init=False)
    _is_saved: bool = field(default=False, init=False)
    _has_begun: bool = field(default=False, init=False)

    async def run(self) -> int:
        """Run the cluster and its jobs, requeue if they are unfinished, and return the exit code."""
        async with contextlib.AsyncExitStack() as stack:
            work = asyncio.create_task(self._work(stack))
            for number, why in _SIGNALS.items():
                asyncio.get_running_loop().add_signal_handler(number, self._interrupt, why, work)
            await asyncio.wait([work])
            if not work.cancelled() and (code := work.result()) is not None:
                return code
            self.say(f"{self._interruption}.")
        if not self.arguments and self._is_saved and not self.state.handover().paused:
            return 0  # there is nothing to resume
        if obstacle := self._why_not_requeue():
            self.say(f"Not requeued: {obstacle}. The same sbatch command resumes the run.")
        else:
            self.say("Requeueing.")
            slurm.requeue(self.allocation, os.environ)
        return EXIT_UNFINISHED

    def _interrupt(self, why: Interruption, work: asyncio.Task[int | None]) -> None:
        if self._interruption is not Interruption.TERMINATED:
            self._interruption = why
        work.cancel()

    def _why_not_requeue(self) -> str:
        if self._interruption is Interruption.TERMINATED:
            return "it was terminated"
        if not self._has_begun:
            return "the time was up before anything could run, so ask for a longer --time"
        if self.allocation.restarts >= self.max_requeues:
            return f"--max-requeues is {self.max_requeues}"
        return ""

    async def _work(self, stack: contextlib.AsyncExitStack) -> int | None:
        """Start the cluster and supervise its jobs. A signal may cancel this at any point.

        Saving and shutdown are registered on ``stack``, so they still run. Return the exit code, or None if too many
        hosts were lost.
        """
        wanted = await self._wanted()
        cluster = await self._start(stack)
        job = await self._own_job(cluster, wanted) if wanted else None
        own_ids = [job["job_id"]] if job and job["status"] not in TERMINAL else []
        if own_ids or self.state.handover().paused:
            await cluster.wait_for_nodes(
                to_train=True, spec=job["spec"] if job and own_ids else None
            )
        await runs.resume_all(cluster.client, self.state, *own_ids)
        self._has_begun = True
        output = None
        if job and own_ids:
            output = asyncio.create_task(runs.show_output(cluster.client, job, self.say))
            stack.callback(output.cancel)
        await self._supervise(cluster)
        if job is None or self._interruption:
            return None
        if output:
            await asyncio.wait([output], timeout=LAST_OUTPUT_LIMIT_S)
        return await self._finish(cluster.client, job["job_id"])

    async def _wanted(self) -> Request | str | None:
        """Return the job to run: a request, a job id after a requeue, or None without arguments.

        Using the id resumes the same job even if its files were edited in the meantime.
        """
        if not self.arguments:
            return None
        handover = self.state.handover()
        if self.allocation.restarts and handover.slurm_job_id == self.allocation.job_id:
            return handover.job_id
        return await request.read(self.arguments, self.state.credentials)

    async def _start(self, stack: contextlib.AsyncExitStack) -> Cluster:
        addresses = await asyncio.to_thread(slurm.addresses, self.allocation)
        gpus = await asyncio.to_thread(slurm.gpus, self.allocation)
        tasks = await stack.enter_async_context(step.running(self.state, addresses, gpus, self.say))
        if warning := layout.cpu_warning(tasks.offers):
            self.say(warning)
        cluster = await stack.enter_async_context(started(tasks, addresses, self.state))
        stack.push_async_callback(self._save, cluster)
        self.say(
            f"The cluster is up on {self.allocation.host_list}; slots: {cluster.slots}; dashboard: {cluster.nodes[0].url}"
        )
        self.say(f"To reach it: export {FILE_VARIABLE}={shlex.quote(str(self.state.credentials))}")
        return cluster

    async def _own_job(self, cluster: Cluster, wanted: Request | str) -> Json:
        """Return this allocation's job, submitting it unless an earlier allocation already did."""
        if isinstance(wanted, str):
            job = self._taken_over(cluster, dict(await cluster.client.job(wanted)))
        else:
            tagged = await runs.list_jobs(cluster.client, tags=[request.TAG])
            existing = request.earlier_job(wanted, tagged)
            job = (
                self._taken_over(cluster, existing)
                if existing
                else await self._submit(cluster, wanted)
            )
        handover = self.state.handover()
        self.state.hand_over(
            replace(handover, slurm_job_id=self.allocation.job_id, job_id=job["job_id"])
        )
        return job

    def _taken_over(self, cluster: Cluster, job: Json) -> Json:
        """Announce an earlier allocation's job and return it, checking that it fits if unfinished."""
        if job["status"] in TERMINAL:
            self.say(
                f"{_title(job)} has ended and is not run again; another --name makes a new one."
            )
        else:
            _check_fits(job["spec"], cluster.slots)
            self.say(f"{_title(job)} is resumed, with the code that it was submitted with.")
        return job

    async def _submit(self, cluster: Cluster, wanted: Request) -> Json:
        _check_fits(wanted.document, cluster.slots)
        await cluster.wait_for_nodes(to_train=True, spec=wanted.document)
        if project := wanted.document.get("project"):
            with contextlib.suppress(Conflict):
                await cluster.client.create_project(project)
        await receivers.allow(cluster.client, wanted.document)
        job, notes = await request.submit(wanted, self.state.credentials)
        for line in (*notes.splitlines(), f"{_title(job)} is submitted as a new run."):
            self.say(line)
        return job

    async def _supervise(self, cluster: Cluster) -> None:
        """Print progress until no remaining job fits the allocation, or lost hosts block all jobs.

        Without submit arguments, running out of jobs does not end the loop.
        """
        could_run_at = progress_due_at = time.monotonic()
        while time.monotonic() - could_run_at < STALL_LIMIT_S:
            with contextlib.suppress(Unavailable):
                jobs = await runs.running_or_waiting(cluster.client)
                needs = [runs.slots_needed(job["spec"]) for job in jobs]
                fewest = min((need for need in needs if need <= cluster.slots), default=0)
                if not fewest and self.arguments:
                    return
                if fewest <= await cluster.usable_slots():
                    could_run_at = time.monotonic()
                if time.monotonic() >= progress_due_at:
                    progress_due_at = time.monotonic() + PROGRESS_INTERVAL_S
                    for job in jobs:
                        self.say(_progress(job))
            await asyncio.sleep(POLL_S)
        self._interruption = Interruption.HOSTS_LOST

    async def _finish(self, client: AsyncClient, job_id: str) -> int:
        """Save finished jobs' results, wait for trackers and webhooks, and return the exit code."""
        job = await client.job(job_id)
        self.say(_progress(job))
        for ended in await runs.list_jobs(client, status=",".join(TERMINAL)):
            try:
                where = str(await runs.keep_results(client, ended, self.state))
            except DistroMLError as error:
                where = f"not written: {error.detail}"
            self.say(f"Results of {ended['name']}: {where}")
        if not await receivers.all_delivered(client):
            self.say(
                "A tracker or webhook has not received everything yet; the next allocation with this state directory sends the rest."
            )
        if job["status"] not in TERMINAL:
            return EXIT_UNFINISHED
        return 0 if job["status"] == JobStatus.COMPLETED else 1

    async def _save(self, cluster: Cluster) -> None:
        """Pause all jobs so that they save, giving up after ``save_timeout_s`` or when srun exits."""
        saving = asyncio.create_task(self._pause(cluster.client))
        await asyncio.wait(
            [saving, cluster.step.ended],
            timeout=self.save_timeout_s,
            return_when=asyncio.FIRST_COMPLETED,
        )
        if saving.cancel():
            self.say("Not all runs could be saved; those resume from their last checkpoints.")
        else:
            saving.result()

    async def _pause(self, client: AsyncClient) -> None:
        await runs.pause_all(client, self.state)
        self._is_saved = True
        with contextlib.suppress(Unavailable):
            for job in await runs.list_jobs(client, status=JobStatus.PAUSED):
                self.say(_progress(job))


def _check_fits(spec: Json, slots: int) -> None:
    if (needed := runs.slots_needed(spec)) > slots:
        raise ConfigError(
            f"The job needs {needed} slots, but the allocation has {slots}. Ask sbatch for more "
            "(--nodes, --gpus-per-node or --cpus-per-task)."
        )


def _title(job: Mapping[str, Any]) -> str:
    return f"Job {job['job_id']} ({job['name']})"


def _progress(job: Mapping[str, Any]) -> str:
    return f"{_title(job)} is {shown_status(job)} at step {steps(job)}: {job['reason']}"
