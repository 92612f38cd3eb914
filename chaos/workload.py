"""The client workload during a run: submitting, reading, checkpointing, stopping and following jobs.

The reference jobs run first, before any fault. ``run_until`` then keeps several training jobs active while other
clients send requests. The seed determines the clients' choices, but timing and outcomes depend on the cluster.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress

from chaos.api import Api
from chaos.clients import Recorder
from chaos.ending import read_ended, until_ended
from chaos.following import TYPES, Follower
from chaos.records import JobEnded
from chaos.shipping import ship
from chaos.specs import SCRIPTS, TRAINED, VICTIM, WATCHED, spec_of
from chaos.target import Target

REFERENCE_TIMEOUT_S = 300.0
"""The timeout of an undisturbed job. It normally takes seconds, but the machine may be busy."""
READERS = 2
MAX_FOLLOWED = 4
"""The maximum number of jobs that are followed at once, with three streams each."""
KNOWN_JOBS = 40
"""The number of most recent jobs from which readers choose."""
KEEPER_PAUSE_S = (0.3, 0.8)
READER_PAUSE_S = (0.15, 0.6)
SAVER_PAUSE_S = (1.5, 4.0)
VICTIM_LIFE_S = (1.0, 5.0)
VICTIM_PAUSE_S = (1.0, 4.0)
LINEARIZABLE = 0.4
"""The fraction of reads that are linearizable."""


class Workload:
    """The clients of one run.

    Args:
        jobs: the number of training jobs to keep active.
        specs: names from ``specs.TRAINED``, or ``specs.DATASET`` if it is registered. All run before any repeats.
        first: names, one of which must run first.
        scripts: names from ``specs.SCRIPTS``. One at a time runs alongside the training jobs.
        node_selector: an optional node selector for all jobs.
    """

    def __init__(
        self,
        target: Target,
        seed: int,
        *,
        jobs: int = 3,
        specs: Iterable[str] = tuple(TRAINED),
        first: Iterable[str] = (),
        scripts: Iterable[str] = (),
        node_selector: str = "",
    ) -> None:
        self._target = target
        self._seed = seed
        self._jobs = jobs
        self._names = tuple(specs)
        self._scripts = tuple(scripts)
        self._placement = {"node_selector": node_selector} if node_selector else {}
        self._prepared = False
        self._active: list[str] = []
        """The ids of training jobs not yet seen to finish. Scripts are separate, as they decide when to save."""
        self._active_scripts: list[str] = []
        self._known: list[str] = []
        self._followers: dict[asyncio.Task[None], str] = {}
        self._turns = in_turns(self._names, self._rng("names"), frozenset(first))

    @property
    def known(self) -> tuple[str, ...]:
        """Ids of all jobs that were acknowledged."""
        return tuple(self._known)

    async def prepare(self, known: Iterable[JobEnded] = ()) -> list[JobEnded]:
        """Run each spec undisturbed as a reference, reusing the ``known`` results of an earlier run on this machine.

        Raises:
            ExceptionGroup: a reference job did not complete.
        """
        names = self._names + self._scripts
        references = [job for job in known if job.undisturbed and job.spec_name in names]
        reused = {job.spec_name for job in references}
        async with Api() as api:
            client = self._client(api, "reference")

            async def play(names: Sequence[str]) -> list[JobEnded]:
                return [
                    await self._reference(api, client, name) for name in names if name not in reused
                ]

            async with asyncio.TaskGroup() as group:
                lanes = [group.create_task(play(lane)) for lane in self._lanes()]
        references += [job for lane in lanes for job in lane.result()]
        for job in references:
            self._target.history.write(job)
        self._prepared = True
        return references

    def _lanes(self) -> list[Sequence[str]]:
        """Split the reference jobs into sequences that run concurrently.

        The jobs for silent faults mostly sleep, so each gets its own sequence.
        """
        usual = [name for name in self._names if name not in WATCHED]
        return [usual, self._scripts, *([name] for name in self._names if name in WATCHED)]

    async def _reference(self, api: Api, client: Recorder, name: str) -> JobEnded:
        job_id = await self._submit(client, name)
        if job_id is None:
            raise RuntimeError(f"the undisturbed job {name} could not be submitted")
        await until_ended(self._target, api, [job_id], REFERENCE_TIMEOUT_S)
        job = await read_ended(self._target, api, job_id, undisturbed=True)
        if job.state != "COMPLETED":
            raise RuntimeError(f"the undisturbed job {name} is {job.state}: {job.reason}")
        return job

    async def run_until(self, stop: asyncio.Event) -> None:
        """Run the clients until ``stop`` is set. Stream followers continue until ``finish``."""
        if not self._prepared:
            await self.prepare()
        try:
            await self._work(stop)
        except BaseException:
            await self.finish(0.0)
            raise

    async def _work(self, stop: asyncio.Event) -> None:
        async with Api() as api, asyncio.TaskGroup() as group:
            keeper = self._client(api, "keeper")
            group.create_task(self._keep_jobs(keeper, stop, self._turns, self._active, self._jobs))
            if self._scripts:
                turns = in_turns(self._scripts, self._rng("scripts"), ())
                shipper = self._client(api, "shipper")
                group.create_task(self._keep_jobs(shipper, stop, turns, self._active_scripts, 1))
                group.create_task(self._list_files(self._client(api, "lister"), stop))
            group.create_task(self._end_jobs(self._client(api, "ender"), stop))
            group.create_task(self._save(self._client(api, "saver"), stop))
            for number in range(READERS):
                group.create_task(self._read(self._client(api, f"reader-{number}"), stop))

    async def finish(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the streams to end, cancel the rest, and record them all."""
        if self._followers:
            _, late = await asyncio.wait(self._followers, timeout=timeout_s)
            for task in late:
                task.cancel()
            await asyncio.wait(self._followers)
        while self._followers:
            _settled(self._followers.popitem()[0])

    # --- clients -------------------------------------------------------------------------------------------------

    async def _keep_jobs(
        self,
        client: Recorder,
        stop: asyncio.Event,
        turns: Iterator[str],
        active: list[str],
        count: int,
    ) -> None:
        """Keep ``count`` jobs active, replacing each finished one with the next from ``turns``."""
        while not stop.is_set():
            for job_id in list(active):
                response = await client.read_job(job_id, linearizable=client.rng.random() < 0.2)
                if response.ok and response.body["finished_at"] is not None:
                    active.remove(job_id)
            wanted = len(active) < count and not stop.is_set()
            if wanted and (new := await self._submit(client, next(turns))):
                active.append(new)
                self._know(new)
                self._follow(new)
            await _pause(stop, client.rng, KEEPER_PAUSE_S)

    async def _submit(self, client: Recorder, name: str) -> str | None:
        """Submit the named job. Return its id, or None if the submission failed or its outcome is unknown."""
        code = await ship(self._target, client.node(), client.new_key()) if name in SCRIPTS else {}
        if code is None:
            return None
        return await client.submit(
            name, spec_of(name, self._target.stores) | code | self._placement
        )

    async def _end_jobs(self, client: Recorder, stop: asyncio.Event) -> None:
        """Submit jobs that never end by themselves, and cancel or stop them."""
        while not stop.is_set():
            await _pause(stop, client.rng, VICTIM_PAUSE_S)
            if stop.is_set():
                return
            job_id = await self._submit(client, VICTIM)
            if job_id is None:
                continue
            self._know(job_id)
            await _pause(stop, client.rng, VICTIM_LIFE_S)
            end = client.rng.choice((client.cancel, client.stop))
            await end(job_id)

    async def _save(self, client: Recorder, stop: asyncio.Event) -> None:
        """Periodically request a checkpoint of a random active job."""
        while not stop.is_set():
            if self._active:
                await client.checkpoint_now(client.rng.choice(self._active))
            await _pause(stop, client.rng, SAVER_PAUSE_S)

    async def _list_files(self, client: Recorder, stop: asyncio.Event) -> None:
        while not stop.is_set():
            if self._active_scripts:
                await client.read_files(client.rng.choice(self._active_scripts))
            await _pause(stop, client.rng, READER_PAUSE_S)

    async def _read(self, client: Recorder, stop: asyncio.Event) -> None:
        rng = client.rng
        while not stop.is_set():
            linearizable = rng.random() < LINEARIZABLE
            known = self._known[-KNOWN_JOBS:]
            kind = rng.choices(("job", "jobs", "checkpoints"), (5, 2, 3))[0] if known else "jobs"
            if kind == "jobs":
                await client.read_jobs(linearizable=linearizable)
            elif kind == "job":
                await client.read_job(rng.choice(known), linearizable=linearizable)
            else:
                await client.read_checkpoints(rng.choice(known), linearizable=linearizable)
            await _pause(stop, rng, READER_PAUSE_S)

    def _know(self, job_id: str) -> None:
        if job_id not in self._known:
            self._known.append(job_id)

    def _follow(self, job_id: str) -> None:
        for task in [task for task in self._followers if task.done()]:
            del self._followers[task]
            _settled(task)
        if len(set(self._followers.values())) >= MAX_FOLLOWED:
            return
        for stream in TYPES:
            name = f"follower-{len(self._known)}-{stream}"
            follower = Follower(self._target, job_id, stream, self._rng(name), client=name)
            task = asyncio.create_task(follower.run(), name=name)
            self._followers[task] = job_id

    def _client(self, api: Api, name: str) -> Recorder:
        return Recorder(self._target, api, name, self._rng(name))

    def _rng(self, name: str) -> random.Random:
        return random.Random(f"{self._seed}/{name}")


def in_turns(names: Sequence[str], rng: random.Random, first: Collection[str]) -> Iterator[str]:
    """Yield the names forever in shuffled rounds, starting with one from ``first`` if possible."""
    order = rng.sample(names, len(names))
    leading = next((name for name in order if name in first), "")
    order.sort(key=lambda name: name != leading)  # stable
    while True:
        yield from order
        order = rng.sample(names, len(names))


def _settled(task: asyncio.Task[None]) -> None:
    """Re-raise the exception of a finished follower task, which indicates a bug in the harness."""
    if not task.cancelled():
        task.result()


async def _pause(stop: asyncio.Event, rng: random.Random, between_s: tuple[float, float]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(rng.uniform(*between_s)):
            await stop.wait()
