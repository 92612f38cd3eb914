"""The demo's scenario. Every wait has a name, and times out if there is no progress."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec import Struct, field

from distroml.cli.commands.watch import follow
from distroml.cli.report.progress import JobProgress
from distroml.client import Json
from distroml.errors import DistroMLError, Unavailable
from distroml.local_cluster import LocalCluster
from distroml.local_cluster.demo.leftovers import Mark, kill
from distroml.local_cluster.demo.progress_timeout import ProgressTimeout
from distroml.model import TERMINAL, NodeStatus

if TYPE_CHECKING:
    from distroml.client import types

WORKERS = 4
EVERY_N_STEPS = 50
POLL_S = 0.1
CALL_TIMEOUT_S = 10.0
WORKER_FAULT_AT = 0.2
LEADER_FAULT_AT = 0.45
"""Fractions of the total steps after which the faults are injected."""

Say = Callable[[str], None]


class DemoFailed(Exception):
    """The demo cannot continue; the message has the reason."""


class Facts(Struct):
    """The observations of one demo run, which ``report`` checks and prints."""

    started_at: float
    seed: int
    steps: int
    job: Mapping[str, Any] = field(default_factory=dict)
    checkpoints: list[types.CheckpointView] = field(default_factory=list)
    incidents: list[types.IncidentView] = field(default_factory=list)
    killed_worker: Json | None = None
    killed_leader: str | None = None
    new_leader: str | None = None
    node_back: bool = False
    timings_s: dict[str, float] = field(default_factory=dict)
    wall_s: float = 0.0


class Scenario:
    """The demo's scenario: submit a job, kill a worker and then the leader, and wait for the job to finish.

    Args:
        cluster: a cluster that has not been started yet.
        mark: the mark that all the cluster's processes carry.
        facts: filled in as the demo runs, so that a failure leaves partial results.
        say: a callback that shows one line of narration.
        watch: a callback that receives the job's progress after each event.
        timeout: the timeout to restart on progress.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        mark: Mark,
        facts: Facts,
        say: Say,
        watch: Callable[[JobProgress, types.StreamMessage], None],
        timeout: ProgressTimeout,
    ) -> None:
        self._cluster = cluster
        self._mark = mark
        self._facts = facts
        self._say = say
        self._watch = watch
        self._timeout = timeout
        self._client = cluster.client(timeout_s=CALL_TIMEOUT_S)
        self._killed: set[str] = set()
        self.awaited = "all nodes to be ready"

    async def run(self) -> None:
        """Start the cluster, run the whole scenario, and stop the cluster.

        Raises:
            DemoFailed: an expected event did not happen. The caller handles timeouts; ``awaited``
                names the wait.
        """
        start_s = time.monotonic()
        async with self._cluster, self._client:
            await self._greet(start_s)
            job = await self._submit()
            progress = JobProgress(job)
            following = asyncio.create_task(self._follow(progress))
            try:
                await self._kill_worker(progress)
                await self._kill_leader(progress)
                await self._until("the job's end", lambda: self._ended(progress))
            finally:
                if self._facts.job["status"] not in TERMINAL:
                    self._facts.job = {**progress.job, "status": progress.status}
                following.cancel()
                with suppress(asyncio.CancelledError, DistroMLError):
                    await following
            await self._collect()

    async def _greet(self, start_s: float) -> None:
        leader = await self._until("a leader", self._leader)
        self._took("nodes_ready", start_s)
        self._say(f"Three nodes serve at {', '.join(self._cluster.urls)}; {leader} leads")

    async def _submit(self) -> types.JobView:
        start_s = time.monotonic()
        job = await self._client.submit(spec(self._facts.steps, self._facts.seed))
        self._facts.job = job
        self._say(f"Submitted job {job['job_id']}: {WORKERS} workers, {self._facts.steps} steps")
        job_id = job["job_id"]

        async def training() -> types.JobView | None:
            now = await self._client.job(job_id)
            return now if now["step"] > 0 else None

        running: types.JobView = await self._until("the first step", training)
        self._took("submit_to_first_step", start_s)
        return running

    async def _kill_worker(self, progress: JobProgress) -> None:
        await self._reach(WORKER_FAULT_AT, progress, saved_after=0)
        leader = await self._leader()
        job: Mapping[str, Any] = await self._client.job(progress.job["job_id"])
        # Not on the leader, so that the two faults are independent.
        victim = next(
            (w for w in reversed(job["workers"]) if w["pid"] and w["node"] != leader), None
        )
        if victim is None or not self._mark.on(victim["pid"]):
            raise DemoFailed(f"There is no worker to kill: {job['workers']}")
        self._facts.killed_worker = victim
        self._say(
            f"Kill 1: SIGKILL to worker {victim['rank']} (pid {victim['pid']}) on {victim['node']}"
        )
        start_s = time.monotonic()
        kill(victim["pid"])
        await self._until(
            "the recovery from the worker's death", lambda: self._recovered(1, progress)
        )
        self._took("worker_recovered", start_s)

    async def _kill_leader(self, progress: JobProgress) -> None:
        newest = (await self._client.job(progress.job["job_id"]))["checkpoints"]["newest_step"]
        await self._reach(LEADER_FAULT_AT, progress, saved_after=newest or 0)
        leader = await self._until("a leader", self._leader)
        job: Mapping[str, Any] = await self._client.job(progress.job["job_id"])
        ranks = [w for w in job["workers"] if w["node"] == leader and w["pid"]]
        self._facts.killed_leader = leader
        self._say(
            f"Kill 2: SIGKILL to the leader, node {leader}, with its workers "
            f"({', '.join(str(w['rank']) for w in ranks) or 'none'})"
        )
        start_s = time.monotonic()
        # Kill the node and its workers together, as if the host had lost power.
        self._killed.add(leader)
        self._cluster.nodes[leader].kill()
        for pid in [worker["pid"] for worker in ranks if self._mark.on(worker["pid"])]:
            kill(pid)

        async def another() -> str | None:
            name = await self._leader()
            return name if name != leader else None

        self._facts.new_leader = await self._until("a new leader", another)
        self._took("new_leader", start_s)
        self._say(f"Node {self._facts.new_leader} leads now")
        await self._until(
            "the recovery from the leader's death", lambda: self._recovered(2, progress)
        )
        self._took("leader_recovered", start_s)
        await self._restart(leader)

    async def _restart(self, name: str) -> None:
        before = (await self._node(name))["incarnation"]
        start_s = time.monotonic()
        self._cluster.nodes[name].start()
        self._killed.discard(name)
        self._say(f"Started node {name} again")

        async def back() -> bool:
            node = await self._node(name)
            if node["status"] != NodeStatus.ALIVE or node["incarnation"] <= before:
                return False
            async with self._cluster.client(name, timeout_s=1.0) as client:
                return bool(await client.ready())

        await self._until(f"node {name} to come back", back)
        self._facts.node_back = True
        self._took("node_back", start_s)
        self._say(f"Node {name} is back")

    async def _collect(self) -> None:
        job_id = self._facts.job["job_id"]
        self._facts.job = await self._client.job(job_id)
        self._facts.checkpoints = (await self._client.checkpoints(job_id))["checkpoints"]
        self._facts.incidents = (await self._client.incidents(job_id))["incidents"]

    # Wait conditions. Each returns a true value once it is met.

    async def _leader(self) -> str | None:
        response = await self._client.leader()
        return str(response["leader"]) if response["leader"] else None

    async def _node(self, name: str) -> types.NodeView:
        nodes = (await self._client.nodes())["nodes"]
        return next(node for node in nodes if node["name"] == name)

    async def _recovered(self, count: int, progress: JobProgress) -> bool:
        response = await self._client.incidents(progress.job["job_id"])
        self._facts.incidents = response["incidents"]
        done = [
            incident for incident in self._facts.incidents if incident["recovered_at"] is not None
        ]
        if len(done) < count:
            await self._still_active(progress)
        return len(done) >= count

    async def _reach(self, share: float, progress: JobProgress, *, saved_after: int) -> None:
        """Wait until the job has done the fraction ``share`` of its steps and saved after step ``saved_after``."""
        step = int(share * self._facts.steps)

        async def reached() -> bool:
            job = await self._still_active(progress)
            saved = job["checkpoints"]["newest_step"] or 0
            return bool(job["step"] >= step and saved > saved_after)

        await self._until(f"step {step} and a checkpoint after step {saved_after}", reached)

    async def _still_active(self, progress: JobProgress) -> Mapping[str, Any]:
        job = await self._client.job(progress.job["job_id"])
        self._timeout.reached(job["step"])
        if job["status"] in TERMINAL:
            self._facts.job = job
            raise DemoFailed(
                f"The job is {job['status']} ({job['reason']}) while the demo waited for {self.awaited}"
            )
        return job

    async def _ended(self, progress: JobProgress) -> bool:
        self._facts.job = await self._client.job(progress.job["job_id"])
        self._timeout.reached(self._facts.job["step"])
        return bool(self._facts.job["status"] in TERMINAL)

    async def _until(
        self,
        what: str,
        condition: Callable[[], Awaitable[Any]],
    ) -> Any:
        self.awaited = what
        self._timeout.renew()
        while True:
            for node in self._cluster.nodes.values():
                if not node.running and node.name not in self._killed:
                    raise DemoFailed(
                        f"Node {node.name} exited unexpectedly, exit code {node.exit_code}"
                    )
            # An election may be in progress; the client has then already tried all nodes.
            with suppress(Unavailable):
                if response := await condition():
                    return response
            await asyncio.sleep(POLL_S)

    async def _follow(self, progress: JobProgress) -> None:
        await follow(self._client, progress, self._watch)

    def _took(self, name: str, start_s: float) -> None:
        self._facts.timings_s[name] = round(time.monotonic() - start_s, 3)


def spec(steps: int, seed: int) -> Json:
    """Return the specification of the demo's job, a small convolutional network on handwritten digits.

    It uses BatchNorm, random augmentation, bfloat16 and gradient accumulation, so that recovery exercises all of them.
    """
    return {
        "name": "digits-demo",
        "model": "cnn",
        "dataset": "digits",
        "dataset_options": {"noise": 0.05},
        "precision": "bf16",
        "resources": {"workers": WORKERS},
        "hyperparameters": {"batch_size": 64, "lr": 0.001, "epochs": 1_000_000, "accumulate": 2},
        "steps": steps,
        # Keep all checkpoints. Retention runs once more after the job ends, and could delete one before the demo
        # verifies it.
        "checkpointing": {"every_n_steps": EVERY_N_STEPS, "keep_every_n_steps": EVERY_N_STEPS},
        "max_restarts": 10,
        "seed": seed,
    }
