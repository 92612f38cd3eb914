"""The rendezvous messages. Caller and callee each send one ``Status``, which may be lost or repeated."""

from __future__ import annotations

from msgspec import Struct

from distroml.consensus.transport.frames import Address


class Peer(Struct, frozen=True, kw_only=True):
    """The identity, addresses and rank count of one ``distroml-run`` process."""

    name: str
    """The name of the launcher's node, unique to each start. Hosts get their ranks in the order of these names."""
    host: str
    ranks: int
    node_rank: int | None = None
    address: str = ""
    """The address at which other hosts reach the launcher; empty until a connection reveals it."""
    port: int = 0
    node_port: int = 0

    @property
    def contact(self) -> Address:
        """The address at which the launcher accepts rendezvous calls."""
        return Address(self.address, self.port)

    @property
    def link(self) -> Address:
        """The address at which the launcher's node listens for other nodes."""
        return Address(self.address, self.node_port)


class Run(Struct, frozen=True, kw_only=True):
    """The membership and size of the cluster that launchers have formed for their job."""

    cluster_id: str
    founders: tuple[Peer, ...]
    voters: tuple[Peer, ...]
    """The current voters whose addresses the sender knows."""
    voter_count: int
    """The total number of voters, including those whose addresses the sender does not know."""
    hosts: int
    """The number of hosts on which the job starts."""
    last_name: str
    """The greatest node name among the initial hosts. A host with a later name started as a spare."""
    workers: int
    min_workers: int

    @property
    def majority(self) -> int:
        return self.voter_count // 2 + 1


class End(Struct, frozen=True):
    """The exit code and reason of a finished run."""

    exit_code: int
    reason: str


class Doubt(Struct, frozen=True):
    """The voters of an earlier run at the same endpoint that may still be alive, and that run's quorum size."""

    hosts: tuple[str, ...]
    """The hosts of the voters that may still run."""
    majority: int


class Status(Struct, frozen=True, kw_only=True):
    """A launcher's rendezvous state, which it sends in every call and reply."""

    peer: Peer
    terms: dict[str, str]
    run: Run | None = None
    has_quorum: bool = False
    end: End | None = None
    has_lost_run: bool = False
    """Whether this process took part in a job, and was cut off from it or saw it lose its quorum."""
    doubt: Doubt | None = None
    waits_for: str = ""
    """The reason no run has been created yet. Only the endpoint sets it."""
    refusal: str = ""
    """The reason the caller may not join. Only the endpoint sets it."""
