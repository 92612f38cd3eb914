"""The labels of a launcher's node, through which the replicated state tells every host where all others are."""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Mapping
from typing import Final

from distroml.consensus.transport.frames import Address
from distroml.errors import ConfigError
from distroml.launcher.rendezvous.messages import Peer
from distroml.model.nodes.locations import Location, location_of
from distroml.spec.node_labels import NODE_RANK_LABEL, parse_labels

LABELS_VARIABLE: Final = "DISTROML_LABELS"
_ADDRESS, _PORT = "distroml-run/address", "distroml-run/port"


def location_in(environ: Mapping[str, str]) -> Location:
    """Return this host's failure domains, as the user or else Slurm gives them.

    Raises:
        ConfigError: the user's labels are malformed.
    """
    if any(given := location_of(parse_labels(environ.get(LABELS_VARIABLE, "")))):
        return given
    # The pattern names each part of the address. The last is the host, whose name may have dots.
    kinds = environ.get("SLURM_TOPOLOGY_ADDR_PATTERN", "").split(".")[:-1]
    parts = environ.get("SLURM_TOPOLOGY_ADDR", "").split(".")[: len(kinds)]
    # In a ring or a torus, the host's own position follows a colon.
    words = re.findall("[A-Za-z0-9]+", parts[-1].partition(":")[0]) if parts else []
    name = "-".join(words)[-63:].lstrip("-")
    return Location(rack=name) if kinds[-1:] == ["block"] else Location(switch=name)


def labels_of(peer: Peer) -> dict[str, str]:
    """Return the labels of a launcher's node. An address that is too long for a label is left out."""
    labels = {tier: name for tier, name in peer.location._asdict().items() if name}
    if peer.node_rank is not None:
        labels[NODE_RANK_LABEL] = str(peer.node_rank)
    address = peer.address
    with contextlib.suppress(ValueError):  # a label has no colons
        address = ipaddress.IPv6Address(address).exploded.replace(":", "_")
    with contextlib.suppress(ConfigError):
        labels |= parse_labels({_ADDRESS: address, _PORT: peer.port})
    return labels


def contact_in(labels: Mapping[str, str]) -> Address | None:
    """Return the address at which the launcher of a node with these labels accepts calls."""
    if not (address := labels.get(_ADDRESS)):
        return None
    with contextlib.suppress(ValueError):
        address = str(ipaddress.IPv6Address(address.replace("_", ":")))
    return Address(address, int(labels[_PORT]))
