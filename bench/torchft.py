"""The torchft baseline: a lighthouse and one torchrun per replica group.

Like DistroML, torchft keeps the surviving ranks and recovers without a checkpoint. It skips the samples of the killed
group until that group rejoins.
"""

from __future__ import annotations

import asyncio
import importlib.util
import os
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib import metadata
from pathlib import Path

from msgspec import Struct

from bench import live_job, torchrun
from bench.players import playing
from bench.processes import Broken, within
from bench.table import Row, compare
from bench.torchrun import RECOVERY_TIMEOUT_S, Event, Torchrun
from bench.workloads import GLOBAL_BATCH, STEPS_BEFORE_KILL, VICTIM_RANK
from distroml.local_cluster import free_ports
from distroml.spec import JobSpec

PACKAGE = "torchft"
HOW_TO_GET = (
    "torchft is not installed, so it is left out; 'pip install --no-deps torchft==0.2.0' adds it "
    "(the development environment has all that it needs, and --no-deps keeps the torch that is there)"
)
LIGHTHOUSE_TIMEOUT_S = 60.0
"""The startup timeout of the lighthouse, which has to import torch."""
STEADY_TIMEOUT_S = 180.0
"""The timeout for reaching steady training. Eight processes import torch before the first step."""
LIGHTHOUSE = {
    "quorum_tick_ms": 10,
    "heartbeat_timeout_ms": 200,
    "join_timeout_ms": 300,
}
HEARTBEAT_MS = 20
TIMEOUT_MS = 2000
"""The timeout of a collective, tuned for fast recovery together with ``LIGHTHOUSE`` and ``HEARTBEAT_MS``.

torchft's defaults are 100, 5000 and 60000 ms for the lighthouse, and 100 ms and 60 s for the groups.

The quorum waits for a killed group until its heartbeats expire. A survivor that is not its neighbor in Gloo's ring
stays in the collective until that times out or the others leave the process group. The quorum waits for such a survivor
up to the join timeout. With a minimum quorum of two out of four, the other two then continue, and the survivor catches
up. This timeout also limits how long a rejoining group may take to fetch the state.
"""


def installed() -> bool:
    """Return whether torchft is installed."""
    return importlib.util.find_spec(PACKAGE) is not None


def version() -> str:
    """Return the package name and version, such as ``torchft 0.2.0``."""
    return f"{PACKAGE} {metadata.version(PACKAGE)}"


class Recovery(Struct, frozen=True, kw_only=True):
    """The cost of recovering from a killed group. A time equal to ``RECOVERY_TIMEOUT_S`` is a lower bound."""

    step_s: float
    """The time from the kill until a survivor reported a step without the killed group."""
    whole_s: float
    """The time from the kill until a step with all groups was reported."""
    steps_discarded: int
    """The largest number of steps that a survivor discarded and repeated."""
    shares_lost: int
    """The number of per-group batches that were never trained on. A full step has one per group."""


def recovery(
    before: Mapping[int, Event], told: Sequence[tuple[float, Event]], groups: int
) -> Recovery:
    """Compute the cost of a recovery from the steps that the groups reported.

    Args:
        before: the last step event of each surviving group before the kill, when all groups took part.
        told: the events after the kill, each with the seconds since the kill.
        groups: the total number of groups.
    """
    steps = [(at, event) for at, event in told if "step" in event]
    fewer = [index for index, (_, event) in enumerate(steps) if event["groups"] < groups]
    after = steps[fewer[0] :] if fewer else []
    whole = [at for at, event in after if event["groups"] == groups]
    discarded = [
        event["discarded"] - before[event["rank"]]["discarded"]
        for _, event in after
        if event["rank"] in before
    ]

    def left_out(event: Event) -> int:
        return groups * int(event["step"]) - int(event["batches"])

    # The count is part of the state, so all groups agree on it, including the one that rejoined.
    shares = [left_out(event) for _, event in after]
    return Recovery(
        step_s=after[0][0] if after else RECOVERY_TIMEOUT_S,
        whole_s=min(whole, default=RECOVERY_TIMEOUT_S),
        steps_discarded=max(discarded, default=0),
        shares_lost=max(shares) - left_out(next(iter(before.values()))) if shares else 0,
    )


def rows(
    what: str, samples_of_share: int, ours: Sequence[live_job.Recovery], peer: Sequence[Recovery]
) -> list[Row]:
    """Return rows that compare DistroML with torchft after the same fault, or none without torchft results."""
    if not peer:
        return []
    name = version()
    late = sum(result.whole_s >= RECOVERY_TIMEOUT_S for result in peer)
    seen = [result.seen_s for result in ours]
    return [
        compare(
            f"{what} to the survivors' next step, as seen outside",
            "s",
            "lower",
            ours=seen,
            peer_name=name,
            peer=[result.step_s for result in peer],
            note=f"ours is a step of all ranks, that of {name} leaves out the killed group's samples; most steps "
            f"that one of its survivors threw away and did again: {max(result.steps_discarded for result in peer)}",
        ),
        compare(
            f"{what} until all are in again, as seen outside",
            "s",
            "lower",
            ours=seen,
            peer_name=name,
            peer=[result.whole_s for result in peer],
            note=f"{late} of {len(peer)} were not back within {RECOVERY_TIMEOUT_S:g} s and count as that long",
        ),
        compare(
            f"{what}: samples that no step trained",
            "1",
            "lower",
            ours=[result.steps_lost * GLOBAL_BATCH for result in ours],
            peer_name=name,
            peer=[result.shares_lost * samples_of_share for result in peer],
        ),
    ]


class Groups:
    """All replica groups, with their events merged into one queue."""

    def __init__(self, members: Sequence[Torchrun]) -> None:
        self._members = members
        self._told: asyncio.Queue[Event | Broken] = asyncio.Queue()

    @property
    def count(self) -> int:
        return len(self._members)

    async def event(self) -> Event:
        """Return the next event from any group.

        Raises:
            Broken: the torchrun of a group ended.
        """
        event = await self._told.get()
        if isinstance(event, Broken):
            raise event
        return event

    async def steady(self) -> tuple[int, dict[int, Event]]:
        """Wait until all groups train steadily. Return the pid to kill and each other group's last step event.

        Raises:
            Broken: a group failed without being killed.
        """
        pids: dict[int, int] = {}
        steps: dict[int, Event] = {}
        while len(steps) < self.count:
            event = await self.event()
            rank = event["rank"]
            if event["attempt"] > 0:
                stderr = self._members[rank].said()
                raise Broken(f"group {rank} of torchft failed before any was killed: {stderr}")
            if "pid" in event:
                pids[rank] = event["pid"]
            elif event["step"] >= STEPS_BEFORE_KILL and event["groups"] == self.count:
                steps[rank] = event
        victim = min(VICTIM_RANK, self.count - 1)
        del steps[victim]
        return pids[victim], steps

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[Groups]:
        """Collect the events of all groups for the duration of the context."""
        tasks = [asyncio.create_task(self._listen(member)) for member in self._members]
        try:
            yield self
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _listen(self, member: Torchrun) -> None:
        try:
            while True:
                await self._told.put(await member.event())
        except Broken as ended:
            await self._told.put(ended)


async def time_to_recover(spec: JobSpec, directory: Path, shards: int = 1) -> Recovery:
    """SIGKILL a group during steady training and measure the recovery, for at most ``RECOVERY_TIMEOUT_S``.

    Raises:
        Broken: the groups never reached steady training.
    """
    async with running(spec, directory, shards) as peer:
        async with within(STEADY_TIMEOUT_S, "torchft to train steadily"):
            victim, before = await peer.steady()
        killed_at = time.monotonic()
        os.kill(victim, signal.SIGKILL)
        events: list[tuple[float, Event]] = []
        result = recovery(before, events, peer.count)
        with suppress(TimeoutError, Broken):
            async with asyncio.timeout(RECOVERY_TIMEOUT_S):
                while result.whole_s == RECOVERY_TIMEOUT_S:
                    event = await peer.event()
                    events.append((time.monotonic() - killed_at, event))
                    result = recovery(before, events, peer.count)
        return result


@asynccontextmanager
async def running(spec: JobSpec, directory: Path, shards: int = 1) -> AsyncIterator[Groups]:
    """Run a lighthouse and ``spec.resources.workers`` ranks, with ``shards`` ranks per replica group."""
    count = spec.resources.workers // shards
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        script = ["bench.torchft_ddp", "--spec", torchrun.write_spec(spec, scratch)]
        script += ["--timeout-ms", str(TIMEOUT_MS), "--heartbeat-ms", str(HEARTBEAT_MS)]
        script += ["--min-groups", str(count // 2)]
        async with launched(script, count, Path(scratch), LIGHTHOUSE, shards) as groups:
            yield groups


@asynccontextmanager
async def launched(
    script: Sequence[str], count: int, place: Path, settings: Mapping[str, int], shards: int = 1
) -> AsyncIterator[Groups]:
    """Run a lighthouse with these settings and ``count`` replica groups of a module, half of which are a quorum."""
    async with AsyncExitStack() as stack:
        log_path = place / "lighthouse.log"
        lighthouse = await stack.enter_async_context(playing("torchft_lighthouse", [], log_path))
        address = await lighthouse.ask(
            "serve", LIGHTHOUSE_TIMEOUT_S, min_replicas=count // 2, **settings
        )
        members = []
        for number, port in enumerate(free_ports(count)):
            options = ["--master-port", str(port), "--nnodes", "1", "--nproc-per-node", "1"]
            environ = {
                "RUST_LOG": "warn",  # by default it logs several lines per step
                "TORCHFT_LIGHTHOUSE": address,
                "REPLICA_GROUP_ID": str(number),
                "NUM_REPLICA_GROUPS": str(count),
            }
            if shards > 1:  # otherwise restarted ranks find the stale addresses of dead ranks
                options = ["--standalone", "--nproc-per-node", str(shards)]
                environ |= torchrun.OWN_STORES
            group = torchrun.launched(options, script, place, environ)
            members.append(await stack.enter_async_context(group))
        yield await stack.enter_async_context(Groups(members).listening())
