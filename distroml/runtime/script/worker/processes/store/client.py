"""The one request that a worker makes of a ``TCPStore`` by itself."""

from __future__ import annotations

import socket
import sys
from collections.abc import Mapping

from distroml.runtime.script.worker.processes.store import wire

BATCH = 64
"""The most requests in flight, since the server stops reading while its replies are unread."""


def set_unless_set(connection: socket.socket, values: Mapping[str, bytes]) -> list[bytes]:
    """Set the keys that have no value yet, and return the value of each. Raise ``OSError`` if the store is gone."""
    requests = [
        bytes([wire.Query.COMPARE_SET]) + b"".join(map(wire.string, (key.encode(), b"", value)))
        for key, value in values.items()
    ]
    found = []
    connection.sendall(wire.GREETING)
    with connection.makefile("rb") as replies:
        for start in range(0, len(requests), BATCH):
            batch = requests[start : start + BATCH]
            connection.sendall(b"".join(batch))
            for _ in batch:
                if not (length := replies.read(len(wire.integer(0)))):
                    raise ConnectionResetError("the store has hung up")
                found.append(replies.read(int.from_bytes(length, sys.byteorder)))
    return found
