"""What a launcher's own node has listed about the hosts of its cluster."""

from __future__ import annotations

import zlib
from collections.abc import Sequence, Set
from functools import cached_property
from typing import TYPE_CHECKING, Final

from distroml.launcher.rendezvous.messages import Peer
from distroml.launcher.rendezvous.quorum.labels import contact_in
from distroml.model.nodes.locations import Location, location_of
from distroml.model.nodes.names import host_of

if TYPE_CHECKING:
    from distroml.client.types import NodeView

SILENT_S: Final = 5.0
"""The age at which a host's report is overdue."""


class Census:
    """One answer to the request for all nodes. It is long in a large run, so each question is answered only once."""

    def __init__(self, nodes: Sequence[NodeView]) -> None:
        self._nodes = nodes

    def __len__(self) -> int:
        return len(self._nodes)

    @cached_property
    def alive(self) -> Set[str]:
        return {node["name"] for node in self._nodes if node["status"] in ("ALIVE", "DRAINING")}

    @cached_property
    def with_ranks(self) -> Set[str]:
        return {node["name"] for node in self._nodes if node["slots_used"]}

    @cached_property
    def silent(self) -> Set[str]:
        """The nodes that have not been heard for longer than an election takes."""
        return {
            node["name"]
            for node in self._nodes
            if node["status"] == "LOST" or (node["heartbeat_age_s"] or 0) > SILENT_S
        }

    @cached_property
    def has_equal_hosts(self) -> bool:
        """Whether all living nodes have the same number of slots."""
        return len({node["slots"] for node in self._nodes if node["name"] in self.alive}) == 1

    @cached_property
    def locations(self) -> dict[str, Location]:
        """The failure domains of the living nodes."""
        living = (node for node in self._nodes if node["name"] in self.alive)
        return {node["name"]: location_of(node.get("labels", {})) for node in living}

    @cached_property
    def peers(self) -> list[Peer]:
        """The launchers of all nodes, in an order that is the same on every host and unrelated to their racks."""
        peers = [
            Peer(
                name=node["name"],
                host=host_of(node["name"], ""),
                ranks=node["slots"],
                address=contact.host,
                port=contact.port,
            )
            for node in self._nodes
            if (contact := contact_in(node.get("labels", {})))
        ]
        return sorted(peers, key=_place_in_search)

    def after(self, name: str, count: int) -> list[Peer]:
        """Return a few living launchers that follow ``name`` in that order, so that each host gets other ones."""
        living = [peer for peer in self.peers if peer.name in self.alive]
        at = next((at for at, peer in enumerate(living) if peer.name == name), 0)
        return [peer for peer in (*living[at:], *living[:at]) if peer.name != name][:count]


def _place_in_search(peer: Peer) -> int:
    return zlib.crc32(peer.name.encode())
