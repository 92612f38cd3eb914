"""A run on many hosts: its faults, and what each of its phases costs."""

from __future__ import annotations

import contextlib
import gc
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from types import SimpleNamespace
from unittest import mock

from msgspec import Struct

from distroml.common.host.usage import Use
from distroml.consensus.state import ClusterState
from distroml.model import GONE, Generation, Job, JobStatus, Member
from distroml.model.commands import SubmitJob
from distroml.model.reports import ProgramEnd
from distroml.node.config.settings import NodeSettings
from distroml.runtime.agent import reporter
from distroml.runtime.coordinator import loop
from distroml.spec import convert_spec
from distroml.spec.scripts import RESIZES
from tests.sim.hosts.host import SLOTS, Host
from tests.sim.hosts.learner import Derived
from tests.sim.hosts.ranks import ECHO, SETUP_S, STEP_S, digest
from tests.sim.streams import Cuts, Streams
from tests.sim.world import World

RACK = 8
VOTERS = 5
WALL_S = 1.7e9
TIMEOUT_MS = 5000
LIMIT_S = 60.0


class Clock:
    """The module `time` for the coordinator."""

    def __init__(self, world: World) -> None:
        self._world, self._spent_s = world, 0.0

    def spend(self, seconds: float) -> None:
        """Have the next reading show that some work has taken this long."""
        self._spent_s = seconds

    def monotonic(self) -> float:
        spent_s, self._spent_s = self._spent_s, 0.0
        return self._world.now + spent_s

    def time(self) -> float:
        return WALL_S + self._world.now


class Cost(Struct, frozen=True):
    """What one phase has cost the busiest host of each kind."""

    seconds: float
    learner: Counter[str]
    """The counts of the learners that have neither rank 0 nor spares. The others are readers."""
    reader: Counter[str]
    voter: Counter[str]
    cpu_s: float
    """The real CPU time of the busiest voter."""
    turns_s: list[float]
    """The real CPU time of each turn of the coordinator."""

    def __str__(self) -> str:
        lines = [
            f"{self.seconds:.1f} s; a voter's CPU {self.cpu_s:.2f} s; {len(self.turns_s)} turns of the coordinator, "
            f"{1000 * statistics.median(self.turns_s):.0f} ms in the median and {1000 * max(self.turns_s):.0f} ms at most"
        ]
        for kind in ("learner", "reader", "voter"):
            counts = sorted(getattr(self, kind).items())
            lines.append(f"  {kind:8}" + ", ".join(f"{count:,} {what}" for what, count in counts))
        return "\n".join(lines)


class Run:
    def __init__(self, hosts: int, seed: int = 1) -> None:
        self.world = World(seed)
        self.clock = Clock(self.world)
        self.network = Streams(self.world, Cuts())
        self.derived = Derived()
        self.settings = NodeSettings(
            whole_nodes=True,
            script_restarts="external",
            start_timeout_ms=3_600_000,
            node_timeout_ms=TIMEOUT_MS,
            link_timeout_ms=TIMEOUT_MS,
        )
        racks = -(-hosts // RACK)
        self.voters = tuple(
            name_of(RACK * (at * racks // VOTERS) + at % 2 + at // 4 * 2) for at in range(VOTERS)
        )
        self.hosts: dict[str, Host] = {}
        self.firewalled: set[str] = set()
        self.turns_s: list[float] = []
        self.step = self.training = 0
        """The steps made, and the generation that makes them."""
        self.is_stalled = False
        self._started = 0
        self._met: Counter[int] = Counter()
        self._readers: set[str] = set()
        self._places: tuple[Generation | None, dict[str, tuple[list[Member], list[Member]]]] = (
            None,
            {},
        )
        self._names: tuple[object, frozenset[str], frozenset[str]] = (
            None,
            frozenset(),
            frozenset(),
        )
        self._bits: dict[tuple[int, str, str], int] = {}
        self.world.later(STEP_S, self._make_step)

    @contextlib.contextmanager
    def running(self) -> Iterator[Run]:
        """Give the product virtual clocks, and close all loops afterwards."""
        usage = SimpleNamespace(now=lambda: Use(memory_bytes=2**30, cpu_percent=50.0))
        capacity = reporter.capacity()
        with (
            mock.patch.object(loop, "time", self.clock),
            mock.patch.multiple(
                reporter, host_time=self.wall_s, Usage=lambda _: usage, capacity=lambda: capacity
            ),
            contextlib.closing(self.world),
        ):
            # A collection would scan the objects of all hosts, and be charged to one.
            gc.disable()
            try:
                yield self
            finally:
                gc.enable()

    # ------------------------------------------------------------------ facts

    def now(self) -> float:
        return self.world.now

    def wall_s(self) -> float:
        return WALL_S + self.world.now

    @property
    def job(self) -> Job:
        return self.derived.newest.jobs["job-1"]

    @property
    def leader(self) -> Host:
        return next(
            host for name in self.voters if (host := self.hosts.get(name)) and host.raft.is_leader
        )

    def working(self) -> list[Host]:
        """Return the hosts that are up and have ranks, in the order of these."""
        names = dict.fromkeys(member.node for member in self.job.generation.members)
        return [self.hosts[name] for name in names if name in self.hosts]

    def places_on(self, generation: Generation, host: str) -> tuple[list[Member], list[Member]]:
        """Return the members and the spares on a host."""
        if self._places[0] is not generation:
            self._places = generation, {}
            for kind, places in enumerate((generation.members, generation.spares)):
                for place in places:
                    self._places[1].setdefault(place.node, ([], []))[kind].append(place)
        return self._places[1].get(host, ([], []))

    def names_in(self, state: ClusterState) -> tuple[frozenset[str], frozenset[str]]:
        """Return all nodes of a state, and those that are gone."""
        if self._names[0] is not state.nodes:
            gone = frozenset(name for name, node in state.nodes.items() if node.status in GONE)
            self._names = state.nodes, frozenset(state.nodes), gone
        return self._names[1:]

    def bits_of(self, keys: dict[str, bytes]) -> int:
        """Return a number with the bit of each rank that has one of these keys."""
        if (ends := (len(keys), next(iter(keys)), next(reversed(keys)))) not in self._bits:
            self._bits[ends] = sum(1 << int(name.rpartition("/")[2]) for name in keys)
        return self._bits[ends]

    # ------------------------------------------------------------------ the ranks

    def has_met(self, generation: int) -> None:
        """Note that a host has the keys of all ranks. Once all have, they train."""
        self._met[generation] += 1
        if self._met[generation] * SLOTS == len(self.job.generation.members):
            self.world.later(SETUP_S, self._train, generation)

    def _train(self, generation: int) -> None:
        if generation == self.job.generation_number and self._met[generation]:
            self.training = generation

    def _make_step(self) -> None:
        self.step += bool(self.training) and not self.is_stalled
        self._note_readers()
        self.world.later(STEP_S, self._make_step)

    def _note_readers(self) -> None:
        self._readers.update(name for name, host in self.hosts.items() if host.ranks.reads_reports)

    def _break(self) -> None:
        self.training, self._met[self.job.generation_number] = 0, 0

    # ------------------------------------------------------------------ what happens

    def start(self, count: int) -> None:
        """Start more hosts, all within a second."""
        rng = self.world.stream("starts", self._started)
        for number in range(self._started, self._started + count):
            self.world.later(rng.random(), self._boot, number)
        self._started += count
        self.world.run(1.0)
        self.until(lambda: all(host.registered for host in self.hosts.values()), "all nodes")

    def _boot(self, number: int) -> None:
        self.hosts[name_of(number)] = Host(self, name_of(number), f"rack-{number // RACK}")

    def submit(self, **resources: int) -> None:
        document = {"script": "python train.py", "max_restarts": 100, "env": {RESIZES: "1"}}
        spec = convert_spec(document | {"resources": resources | {"one_node": False}})
        self.leader.propose(SubmitJob(job_id="job-1", run_id="run-1", spec=spec))
        self.until(lambda: bool(self.derived.newest.jobs), "the job")

    def kill_rank(self, host: Host) -> None:
        """Kill a script. All others fail with it, as under Gloo."""
        self._break()
        host.loop.enter(host.ranks.end, ProgramEnd(exit_code=-9, at=self.wall_s()), 3)
        echo = ProgramEnd(
            exit_code=1, at=self.wall_s() + 0.05, error=ECHO, traceback=f"Traceback:\n{ECHO}"
        )
        for other in self.working():
            self.world.later(0.05, self._echo, other, host.ranks.generation, echo)

    def _echo(self, host: Host, generation: int, echo: ProgramEnd) -> None:
        if host.ranks.generation == generation:
            host.loop.enter(host.ranks.end, echo)

    def lose(self, hosts: Iterable[Host], *, silently: bool = False) -> None:
        """Kill hosts, or cut their power. The other ranks wait for theirs, as under NCCL."""
        self._break()
        for host in list(hosts):
            self.hosts.pop(host.name).loop.dead = True
            if not silently:
                self.network.kill(host.name)

    def rack_of(self, host: Host) -> list[Host]:
        return [other for other in self.hosts.values() if other.rack == host.rack]

    def until(self, condition: Callable[[], bool], what: str) -> None:
        for _ in range(round(LIMIT_S / 0.05)):
            if condition():
                return
            self.world.run(0.05)
        jobs = [f"{job.status}: {job.reason}" for job in self.derived.newest.jobs.values()]
        raise AssertionError(f"waited {LIMIT_S:.0f} s for {what}; {jobs}")

    def until_formed(self) -> None:
        """Run until the next generation has reached its hosts, whose ranks do not train yet."""
        number = self.job.generation_number
        self.until(
            lambda: (
                self.job.generation_number > number
                and all(host.ranks.generation > number for host in self.working())
            ),
            f"generation {number + 1}",
        )

    def until_training(self) -> None:
        def trains() -> bool:
            job = self.job
            is_recovered = not job.incidents or job.incidents[-1].first_step_at is not None
            return (
                job.status is JobStatus.RUNNING
                and self.training == job.generation_number
                and is_recovered
            )

        self.until(trains, "training")

    def cost_of(self, phase: Callable[[], object]) -> Cost:
        gc.collect()
        began_s, self.turns_s = self.world.now, []
        self._readers.clear()
        for host in self.hosts.values():
            host.counts.clear()
            host.loop.cpu_s = 0.0
        phase()
        self._note_readers()
        most = {kind: Counter[str]() for kind in ("learner", "reader", "voter")}
        for name, host in self.hosts.items():
            host.counts["connections"] = len(host.links._inbound) + len(host.links._outbound)
            host.counts["reports"] = len(host.observations.view())
            most["voter" if host.votes else "reader" if name in self._readers else "learner"] |= (
                host.counts
            )
        cpu_s = max(host.loop.cpu_s for host in self.hosts.values() if host.votes)
        return Cost(self.world.now - began_s, cpu_s=cpu_s, turns_s=self.turns_s, **most)


def name_of(number: int) -> str:
    """Return a name as the launcher makes it."""
    return f"gpu-{number:04}-{digest(number)[:8]}"
