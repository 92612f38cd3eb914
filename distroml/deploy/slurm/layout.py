"""Pure placement of nodes on an allocation's hosts, and the flags of each node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct

from distroml.security.bootstrap import ClusterFiles

CLUSTER_ID: Final = "slurm"
VOTERS: Final = 3
"""The number of voters, which is fixed because the cluster outlives each allocation.

Every file has a copy on a voter, which allows the next allocation to be smaller.
"""
PORTS_PER_HOST: Final = 2 * VOTERS


class Offer(Struct, frozen=True):
    """The slots, reserved ports and hardware that one host offers to the cluster."""

    host: str
    slots: int
    ports: tuple[int, ...]
    processors: int
    gpus: int


class Node(Struct, frozen=True, kw_only=True):
    """The host, ports and slots assigned to a node in this allocation."""

    name: str
    host: str
    address: str
    peer_port: int
    http_port: int
    slots: int

    @property
    def peer(self) -> str:
        return f"{self.address}:{self.peer_port}"

    @property
    def url(self) -> str:
        return f"https://{self.address}:{self.http_port}"


Plan = dict[str, dict[str, list[str]]]
"""The command-line flags of each node, keyed by host and then by node name."""


def place(offers: Sequence[Offer], addresses: Mapping[str, str]) -> list[Node]:
    """Assign one node to each host, voters first.

    With fewer hosts than voters, the extra voters share hosts and get no slots.
    """
    offers = sorted(offers, key=lambda offer: offer.host)
    nodes = []
    for number in range(max(VOTERS, len(offers))):
        nodes_on_host, index = divmod(number, len(offers))
        offer = offers[index]
        nodes.append(
            Node(
                name=f"node-{number}",
                host=offer.host,
                address=addresses[offer.host],
                peer_port=offer.ports[2 * nodes_on_host],
                http_port=offer.ports[2 * nodes_on_host + 1],
                slots=0 if nodes_on_host else offer.slots,
            )
        )
    return nodes


def cpu_warning(offers: Sequence[Offer]) -> str:
    """Return a warning if a host has too few CPUs for its slots, else "".

    This is common, because Slurm allocates one CPU per host by default.
    """
    for offer in sorted(offers, key=lambda offer: offer.host):
        # GPU hosts need an extra CPU for data loading.
        if offer.processors < offer.slots + bool(offer.slots and offer.gpus):
            option = "--cpus-per-gpu" if offer.gpus else "--cpus-per-task"
            return (
                f"Warning: {offer.host} has too few CPUs ({offer.processors}) for its slots ({offer.slots}), so "
                f"training will be slow. Ask sbatch for more with {option}."
            )
    return ""


def plan(nodes: Sequence[Node], files: ClusterFiles) -> Plan:
    """Return the flags of the nodes that each host must start.

    Secrets are passed by file path, because srun does not encrypt its input.
    """
    voters = nodes[:VOTERS]
    peers = ",".join(f"{voter.name}={voter.peer}" for voter in voters)
    hosts: Plan = {}
    for node in nodes:
        as_learner = [f"--join={peers}", f"--advertise={node.peer}"]
        hosts.setdefault(node.host, {})[node.name] = [
            *([f"--peers={peers}"] if node in voters else as_learner),
            f"--cluster-id={CLUSTER_ID}",
            f"--slots={node.slots}",
            f"--listen=0.0.0.0:{node.peer_port}",
            f"--http=0.0.0.0:{node.http_port}",
            f"--http-url={node.url}",
            "--https",
            f"--tls-ca={files.ca}",
            f"--tls-cert={files.nodes[node.name].certificate}",
            f"--tls-key={files.nodes[node.name].private_key}",
            f"--admin-token-file={files.admin_token}",
        ]
    return hosts
