"""The rendezvous messages. Caller and callee each send a ``Status``, which may be lost or repeated."""

from __future__ import annotations

from msgspec import Struct

from distroml.consensus.transport.frames import Address
from distroml.model.nodes.locations import NOWHERE, Location

Command = tuple[str, ...]
"""A digest of each word of a script's command. An empty one stands for a word in which hosts may differ."""


class Peer(Struct, frozen=True, kw_only=True):
    """The identity, addresses and rank count of one ``distroml-run`` process."""

    name: str
    """The name of the launcher's node, unique to each start. Hosts get their ranks in the order of these names."""
    host: str
    ranks: int
    node_rank: int | None = None
    started_at: float = 0.0
    """The Unix time of the launcher's start. It only breaks ties, so a wrong clock does no harm."""
    address: str = ""
    """The address at which other hosts reach the launcher; empty until a connection reveals it."""
    port: int = 0
    node_port: int = 0
    location: Location = NOWHERE

    @property
    def contact(self) -> Address:
        """The address at which the launcher accepts rendezvous calls."""
        return Address(self.address, self.port)

    @property
    def link(self) -> Address:
        """The address at which the launcher's node listens for other nodes."""
        return Address(self.address, self.node_port)

    @property
    def place(self) -> str:
        """What a launcher has in common with its replacement: the node rank, or else the host name."""
        return self.host if self.node_rank is None else f"node rank {self.node_rank}"


class Revival(Struct, frozen=True, kw_only=True):
    """The origin of a cluster that continues a run after its previous cluster lost its quorum."""

    number: int
    predecessor: str
    """The id of the previous cluster."""
    generation: int
    """The job's generation in the state with which the new cluster starts."""


class Run(Struct, frozen=True, kw_only=True):
    """The membership and size of the cluster that launchers have formed for their job."""

    cluster_id: str
    job_key: str
    """The id of the run's first cluster, which identifies the job in all its clusters."""
    began_at: float = 0.0
    command: Command = ()
    """The words that the commands of all initial hosts have in common."""
    revival: Revival | None = None
    founders: tuple[Peer, ...]
    voters: tuple[Peer, ...]
    """The current voters whose addresses the sender knows."""
    voter_count: int
    """The total number of voters, including those whose addresses the sender does not know."""
    abandoned: tuple[Peer, ...] = ()
    """Voters of earlier clusters that never answered. They are still called, so that they yield if they return."""
    endpoint: str = ""
    """The name of the member that was last known to listen at the endpoint."""
    size: int
    """The number of hosts that take part, including spares."""
    hosts: int
    """The number of hosts on which the job starts."""
    last_name: str
    """The greatest node name among the initial hosts. A host with a later name started as a spare."""
    workers: int
    min_workers: int

    @property
    def majority(self) -> int:
        return self.voter_count // 2 + 1

    @property
    def revivals(self) -> int:
        return self.revival.number if self.revival else 0


class End(Struct, frozen=True):
    """The exit code and reason of a finished run."""

    exit_code: int
    reason: str
    is_interrupt: bool = False
    """Whether somebody pressed Ctrl-C, so that the ranks of all hosts get SIGINT."""
    successor: Run | None = None
    """The other run of the same job, if this one ends as a duplicate. Its launchers then join that one."""


class Doubt(Struct, frozen=True):
    """The voters of an earlier run at the same endpoint that may still be alive, and that run's quorum size."""

    voters: tuple[Peer, ...]
    majority: int


class Status(Struct, frozen=True, kw_only=True):
    """A launcher's rendezvous state, which it sends in every call and reply."""

    peer: Peer
    terms: dict[str, str]
    command: Command = ()
    other_command: Command = ()
    """The command of a run that this launcher has waited for, because its own differs."""
    listens: bool = False
    """Whether this launcher listens at the endpoint."""
    is_leaving: bool = False
    """Whether this launcher takes no more part, and only waits for its ranks to exit or for the run's outcome."""
    crowd: int = 0
    """The number of launchers that this one knows of, which sets the pace of its calls."""
    run: Run | None = None
    has_quorum: bool = False
    generation: int | None = None
    """The job's generation according to this launcher's node, or ``None`` if the node knows no job."""
    has_ranks: bool = False
    """Whether this host has ranks in that generation."""
    is_short: bool = False
    """Whether the job cannot train for lack of hosts."""
    heir: Peer | None = None
    """The member that should revive a run without a quorum, of those that this launcher hears."""
    end: End | None = None
    lost_job: str = ""
    """The key of the job that this process took part in, if it has returned to the rendezvous."""
    doubt: Doubt | None = None
    admits: bool = False
    """Whether the caller may join the run. Only replies set it."""
    waits_for: str = ""
    """The reason the caller has to wait. Only replies set it."""
    refusal: str = ""
    """The reason the caller has to leave. Only replies set it."""

    @property
    def votes(self) -> bool:
        return self.run is not None and any(v.name == self.peer.name for v in self.run.voters)

    def is_in(self, run: Run | None) -> bool:
        """Return whether this launcher is a member of the cluster of ``run``."""
        return self.run is not None and run is not None and self.run.cluster_id == run.cluster_id
