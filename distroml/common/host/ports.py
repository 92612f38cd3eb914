"""Selection of free ports for processes that are about to start on this machine."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from typing import Final

_PORTS: Final = range(20_000, 32_000)
"""Candidate ports. They lie below the ephemeral range, where an outgoing connection could take a chosen port."""


def unused_ports() -> Iterator[int]:
    """Yield the loopback ports that are currently free, in random order."""
    for port in random.SystemRandom().sample(_PORTS, len(_PORTS)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port
