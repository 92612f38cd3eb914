"""A voter with a node's links, log, fsync, state machine and proposer, but without HTTP, agent or workers.

``bench.raft_trio`` runs it as a separate process. It reads JSON requests from standard input, writes JSON responses to
standard output, one per line, and exits at the end of its input.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
import time
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.http_load import Load
from distroml.consensus.proposer import Proposer
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.raft.types import EntryTooLarge, NotLeader, Overloaded
from distroml.consensus.replica import Replica
from distroml.consensus.transport.peers import Address, Channel, PeerLinks
from distroml.errors import Unavailable
from distroml.model import NodeStatus
from distroml.model.commands import RegisterNode, SetNodeStatus
from distroml.node.config.checked import raft_settings
from distroml.node.config.settings import NodeSettings

VALUE_BYTES = 256
"""The payload size of a command, equal to that of the values written to etcd."""
INCARNATION = 1
PROPOSE_TIMEOUT_S = 30.0
REGISTER_PAUSE_S = 0.05
MAX_LINE_BYTES = 64 * 1024 * 1024
"""The maximum line length. One line holds all latencies of a load test."""


class Ask(Struct, frozen=True):
    """A request for a load test. With 0 clients it only queries whether the member is the leader."""

    clients: int = 0
    seconds: float = 0.0


class Answer(Struct, frozen=True):
    leads: bool
    load: Load | None = None


class Member:
    """The consensus components of a node."""

    def __init__(self, name: str, peers: dict[str, Address], data_dir: Path) -> None:
        self.name = name
        self.links = PeerLinks(
            name=name,
            incarnation=INCARNATION,
            cluster_id="bench",
            listen=peers[name],
            peers=peers,
        )
        self.replica = Replica()
        self.raft = RaftNode(
            name=name,
            voters=tuple(peers),
            data_dir=data_dir,
            links=self.links,
            machine=self.replica,
            settings=raft_settings(NodeSettings()),
        )
        self.proposer = Proposer(
            name=name,
            incarnation=INCARNATION,
            raft=self.raft,
            links=self.links,
            refusal=(NotLeader, Overloaded, EntryTooLarge),
        )

    async def start(self) -> None:
        self.links.subscribe(Channel.PROPOSE, self.proposer.on_forwarded)
        self.replica.listen(self.proposer.on_applied)
        self.raft.on_role(lambda status: self.proposer.on_leader_change())
        await self.links.start()
        await self.raft.start()
        command = RegisterNode(name=self.name, incarnation=INCARNATION, http="", slots=0)
        while not self.proposer.registered:
            try:
                await self.proposer.propose(command, PROPOSE_TIMEOUT_S)
                self.proposer.registered = True
            except Unavailable:
                await asyncio.sleep(REGISTER_PAUSE_S)
        gc.freeze()  # as a node does

    async def stop(self) -> None:
        await self.raft.stop()
        await self.links.close()

    async def load(self, clients: int, seconds: float) -> Load:
        """Run a closed-loop load test, in which each client waits until its proposal is applied locally."""
        command = SetNodeStatus(
            name=self.name,
            incarnation=INCARNATION,
            status=NodeStatus.ALIVE,
            reason="x" * VALUE_BYTES,
        )
        latencies_s: list[float] = []
        began = time.perf_counter()

        async def client() -> None:
            while (sent_at := time.perf_counter()) < began + seconds:
                outcome = await self.proposer.propose(command, PROPOSE_TIMEOUT_S)
                if outcome.error:
                    raise RuntimeError(f"a proposal was refused: {outcome.detail}")
                latencies_s.append(time.perf_counter() - sent_at)

        await asyncio.gather(*(client() for _ in range(clients)))
        return Load(latencies_s, time.perf_counter() - began)


async def serve(name: str, peers: dict[str, Address], data_dir: Path) -> None:
    """Run a member and handle requests until standard input closes."""
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    member = Member(name, peers, data_dir)
    await member.start()
    try:
        while line := await lines.readline():
            ask = msgspec.json.decode(line, type=Ask)
            load = await member.load(ask.clients, ask.seconds) if ask.clients else None
            response = Answer(leads=member.raft.is_leader, load=load)
            sys.stdout.buffer.write(msgspec.json.encode(response) + b"\n")
            sys.stdout.buffer.flush()
    finally:
        await member.stop()


def main() -> None:
    """The command line of one member."""
    parser = argparse.ArgumentParser(prog="python -m bench.raft_member")
    parser.add_argument("name")
    parser.add_argument("peers", help="name=host:port,...")
    parser.add_argument("data_dir", type=Path)
    args = parser.parse_args()
    pairs = (entry.partition("=") for entry in args.peers.split(","))
    peers = {name: Address.parse(at) for name, _, at in pairs}
    asyncio.run(serve(args.name, peers, args.data_dir))


if __name__ == "__main__":
    main()
