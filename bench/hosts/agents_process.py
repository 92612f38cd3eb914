"""A process that simulates many learners for ``bench hosts``.

Each learner has real links to every voter, acknowledges the log and reports on the real schedule. Its ranks start
training once it has received the rendezvous keys of all others. To leave CPU for the voters, the learners share one
replica and decode identical frames only once.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import os
import random
import secrets
import time
from collections import defaultdict

import msgspec
from msgspec.structs import replace

from bench.hosts import ranks
from bench.players import take_orders
from bench.processes import Broken, until
from distroml import __version__
from distroml.common.host import open_files
from distroml.consensus.raft import messages
from distroml.consensus.replica import Replica
from distroml.consensus.transport.compression import compressed
from distroml.consensus.transport.frames import Address, Channel
from distroml.consensus.transport.peers import PeerLinks
from distroml.local_cluster import free_ports
from distroml.model import ASSIGNED, Event, Job, levels
from distroml.model.commands import Entry, Outcome
from distroml.model.nodes.inventory import EXTRAS, Inventory
from distroml.model.reports import Condition, DiskFact, NodeReport, Reach, WorkerFact, WorkerPhase
from distroml.node.config.settings import NodeSettings
from distroml.runtime.agent.report_schedule import regular_interval_s
from distroml.runtime.control.protocol import WORKER_PROTOCOL
from distroml.runtime.coordinator.monitoring.report_frames import Keys, content_of

PACE_S = 0.01
PUBLISH_WITHIN_S = 0.2
"""The ranks of a host publish their keys at random moments within this time, each with a report of its own."""
NICENESS = 5
"""The niceness of this process. The agents represent other machines, so the voters get priority."""
CONNECT_AT_ONCE = 25
CONNECT_TIMEOUT_S = 60.0
_DEFAULTS = NodeSettings()
_GIB = 2**30

_message_in = functools.lru_cache(maxsize=16)(messages.decode)


@functools.lru_cache(maxsize=256)
def _keys_in(frame: bytes) -> tuple[tuple[str, int], tuple[str, ...]] | None:
    content = content_of(frame)
    if not isinstance(content, Keys):
        return None
    return (content.run_id, content.generation), tuple(content.keys)


class SharedLog:
    """The replica that all agents in this process share. It follows whichever agent is furthest ahead."""

    def __init__(self) -> None:
        self.replica = Replica()
        self.replica.listen(self._applied)
        self.formed: defaultdict[str, list[tuple[int, Job]]] = defaultdict(list)
        """The jobs with a new generation on each node, each with its log index."""
        self._entries: dict[int, bytes] = {}
        self._applied_index = 1
        self._generations: dict[str, int] = {}

    def take(self, append: messages.Append, commit_index: int) -> None:
        if append.prev_index + len(append.entries) > self._applied_index:
            self._entries.update((index, command) for command, index, _ in append.entries)
        due = range(self._applied_index + 1, commit_index + 1)
        commands = [(index, self._entries.pop(index)) for index in due]
        regular = [(index, data[1:]) for index, data in commands if data[:1] == messages.REGULAR]
        self.replica.announce(regular)
        for index, command in regular:
            self.replica.apply(index, command)
        self._applied_index = max(self._applied_index, commit_index)

    def _applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        state = self.replica.state
        for job in filter(None, (state.jobs.get(event.job_id or "") for event in events)):
            is_new = job.generation_number > self._generations.get(job.job_id, 0)
            if job.generation and job.status in ASSIGNED and is_new:
                self._generations[job.job_id] = job.generation_number
                for node in {member.node for member in job.generation.members}:
                    self.formed[node].append((state.index, job))


class Agent:
    """One simulated learner."""

    def __init__(
        self, report: NodeReport, port: int, voters: dict[str, Address], log: SharedLog
    ) -> None:
        self.name, self._report, self._log = report.node, report, log
        here = Address("127.0.0.1", port)
        self.links = PeerLinks(
            name=self.name,
            incarnation=1,
            cluster_id=_DEFAULTS.cluster_id,
            listen=here,
            peers=voters,
            advertise=here,
        )
        self.links.subscribe(Channel.RAFT, self._follow)
        self.links.subscribe(Channel.REPORT, self._take_keys)
        self.workers: dict[tuple[str, int], WorkerFact] = {}
        self._last_index, self._applied_index = 1, 0
        self._keys: defaultdict[tuple[str, int], set[str]] = defaultdict(set)
        self._meeting: dict[tuple[str, int], Job] = {}

    def report(self) -> None:
        self.workers = {key: ranks.stepped(fact) for key, fact in self.workers.items()}
        self._report = replace(
            self._report,
            sequence=self._report.sequence + 1,
            at=time.time(),
            applied_index=self._applied_index,
            cpu_percent=round(100 * random.random(), 1),
            memory_bytes=random.randrange(_GIB, 2 * _GIB, 4096),
            workers=tuple(self.workers.values()),
        )
        frame = compressed(msgspec.msgpack.encode(self._report))
        for voter in self.links.peers:
            self.links.send(voter, Channel.REPORT, frame)

    def _follow(self, peer: str, body: bytes) -> None:
        append = _message_in(body)
        if not isinstance(append, messages.Append):
            raise Broken(f"{self.name} was sent a snapshot, which simulated agents cannot read")
        accepted = append.prev_index <= self._last_index
        if accepted:
            verified = append.prev_index + len(append.entries)
            self._last_index = max(self._last_index, verified)
            self._applied_index = max(self._applied_index, min(append.commit_index, verified))
            self._log.take(append, self._applied_index)
        next_index = 1 + (verified if accepted else self._last_index)
        reply = messages.AppendReply(append.term, accepted, next_index)
        self.links.send(peer, Channel.RAFT, messages.encode(reply))
        formed = self._log.formed.get(self.name)
        while formed and formed[0][0] <= self._applied_index:
            self._join(formed.pop(0)[1])

    def _join(self, job: Job) -> None:
        assert job.generation is not None
        self._meeting[job.run_id, job.generation_number] = job
        for member in job.generation.members:
            if member.node == self.name:
                delay_s = random.uniform(0, PUBLISH_WITHIN_S)
                asyncio.get_running_loop().call_later(delay_s, self._publish, job, member.rank)

    def _publish(self, job: Job, rank: int) -> None:
        key = (job.run_id, rank)
        self.workers[key] = fact = ranks.connecting(job, rank, self.workers.get(key))
        self.report()
        self._learn((job.run_id, job.generation_number), tuple(fact.rendezvous))

    def _take_keys(self, peer: str, frame: bytes) -> None:
        if self._meeting or self.workers or self.name in self._log.formed:
            keys = _keys_in(frame)
            if keys is not None:
                self._learn(*keys)

    def _learn(self, generation: tuple[str, int], keys: tuple[str, ...]) -> None:
        known, job = self._keys[generation], self._meeting.get(generation)
        known.update(keys)
        if job and job.generation and len(known) == len(job.generation.members):
            del self._meeting[generation]
            for key, fact in self.workers.items():
                if (fact.run_id, fact.generation) == generation:
                    self.workers[key] = ranks.training(fact)
            self.report()


def _first_report(name: str, port: int, slots: int, labels: dict[str, str]) -> NodeReport:
    disks = tuple(
        DiskFact(
            use=use, size_bytes=900 * _GIB, free_bytes=random.randrange(500 * _GIB, 800 * _GIB)
        )
        for use in ("data", "store")
    )
    return NodeReport(
        node=name,
        incarnation=1,
        sequence=0,
        at=0.0,
        slots=slots,
        memory_limit_bytes=512 * _GIB,
        cpus=96.0,
        version=__version__,
        worker_protocol=WORKER_PROTOCOL,
        level=levels.NEWEST,
        reach=Reach(doors=(f"127.0.0.1:{port}",), word=secrets.token_hex(16), host="127.0.0.1"),
        condition=Condition(disks=disks),
        inventory=Inventory(
            labels=labels, secrets={}, packages=dict.fromkeys(EXTRAS, True), gpus=0
        ),
    )


class Orders:
    """The commands that the benchmark can send to the simulated agents."""

    def __init__(self) -> None:
        self._log = SharedLog()
        self._agents: list[Agent] = []

    async def connect(
        self,
        voters: dict[str, str],
        names: list[str],
        slots: int,
        labels: dict[str, dict[str, str]],
    ) -> None:
        addresses = {name: Address.parse(at) for name, at in voters.items()}
        for number, (name, port) in enumerate(zip(names, free_ports(len(names)), strict=True), 1):
            agent = Agent(
                _first_report(name, port, slots, labels.get(name, {})), port, addresses, self._log
            )
            await agent.links.start()
            self._agents.append(agent)
            if number % CONNECT_AT_ONCE == 0 or number == len(names):
                await until(self._are_linked, "agents to connect", CONNECT_TIMEOUT_S)

    async def lose(self, name: str) -> None:
        """Simulate the loss of a host: close its connections and break the collectives of all ranks."""
        for agent in list(self._agents):
            if agent.name == name:
                self._agents.remove(agent)
                await agent.links.close()
            elif any(fact.phase is WorkerPhase.TRAINING for fact in agent.workers.values()):
                agent.workers = {key: ranks.parked(fact) for key, fact in agent.workers.items()}
                agent.report()

    async def report_always(self) -> None:
        """Send one report per agent and interval, evenly spaced, until cancelled."""
        due, turn, last_s = 0.0, 0, time.monotonic()
        while True:
            await asyncio.sleep(PACE_S)
            interval_s = regular_interval_s(
                _DEFAULTS.report_interval_ms / 1000,
                len(self._log.replica.state.nodes),
                _DEFAULTS.node_timeout_ms / 1000,
            )
            now_s = time.monotonic()
            due += min((now_s - last_s) / interval_s, 1.0) * len(self._agents)
            last_s = now_s
            while due >= 1 and self._agents:
                due, turn = due - 1, (turn + 1) % len(self._agents)
                self._agents[turn].report()

    def _are_linked(self) -> bool:
        newest = (agent.links for agent in self._agents[-CONNECT_AT_ONCE:])
        return all(links.connected(voter) for links in newest for voter in links.peers)


async def _main() -> None:
    orders = Orders()
    reporting = asyncio.create_task(orders.report_always())
    await take_orders({"connect": orders.connect, "lose": orders.lose})
    reporting.cancel()


if __name__ == "__main__":
    open_files.raise_limit()
    gc.disable()
    os.nice(NICENESS)
    asyncio.run(_main())
