"""A training script without torch, whose ranks add their gradients over sockets and fail with Gloo's words."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import time

from chaos.launcher.scripts import model, rank

PORT = 25001
"""The port of rank 0 in its host's namespace. The launcher's store has ``MASTER_PORT``."""
JOIN_TIMEOUT_S = 60.0
RETRY_S = 0.1
_NUMBER = struct.Struct("q")


class Group:
    """A process group in which all ranks connect to rank 0."""

    def __init__(self, timeout_s: float) -> None:
        self.rank, self.world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self._timeout_s = timeout_s
        # The store's port tells this group from an earlier one whose ranks still try to connect.
        self._name = int(os.environ["MASTER_PORT"]) * 100 + self.world
        deadline_s = time.monotonic() + max(timeout_s, JOIN_TIMEOUT_S)
        self._peers = self._accept(deadline_s) if self.rank == 0 else self._connect(deadline_s)
        for peer in self._peers:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            peer.settimeout(timeout_s)

    def sum(self, number: int) -> int:
        """Return the sum of ``number`` over all ranks."""
        try:
            if self.rank == 0:
                number += sum(map(_receive, self._peers))
            for peer in self._peers:
                peer.sendall(_NUMBER.pack(number))
            return number if self.rank == 0 else _receive(self._peers[0])
        except TimeoutError:
            raise _timed_out(self._timeout_s) from None
        except OSError as error:
            raise RuntimeError(f"[gloo/transport/tcp/pair.cc] Read error: {error}") from None

    def close(self) -> None:
        for peer in self._peers:
            peer.close()

    def _accept(self, deadline_s: float) -> list[socket.socket]:
        peers: list[socket.socket] = []
        with socket.create_server(("", PORT)) as server:
            while len(peers) < self.world - 1:
                server.settimeout(_left_s(deadline_s))
                with contextlib.suppress(OSError):
                    peer = server.accept()[0]
                    peer.settimeout(self._timeout_s)
                    if _receive(peer) == self._name:
                        peers.append(peer)
        for peer in peers:
            peer.sendall(_NUMBER.pack(self._name))
        return peers

    def _connect(self, deadline_s: float) -> list[socket.socket]:
        while True:
            left_s = _left_s(deadline_s)
            with contextlib.suppress(OSError):
                peer = socket.create_connection((os.environ["MASTER_ADDR"], PORT), 1.0)
                peer.settimeout(left_s)
                peer.sendall(_NUMBER.pack(self._name))
                _receive(peer)
                return [peer]
            time.sleep(RETRY_S)


def _left_s(deadline_s: float) -> float:
    if (left_s := deadline_s - time.monotonic()) <= 0:
        raise _timed_out(JOIN_TIMEOUT_S)
    return left_s


def _timed_out(timeout_s: float) -> RuntimeError:
    return RuntimeError(
        f"Timed out waiting {timeout_s * 1000:.0f}ms for recv operation to complete"
    )


def _receive(peer: socket.socket) -> int:
    data = b""
    while len(data) < _NUMBER.size:
        if not (more := peer.recv(_NUMBER.size - len(data))):
            raise ConnectionResetError("Connection closed by peer")
        data += more
    return int(_NUMBER.unpack(data)[0])


def main() -> None:
    options = rank.options()
    group = Group(options.timeout)
    done, weight = rank.load(options.resume)
    for step in range(done + 1, options.steps + 1):
        rank.compute(step, group.close)
        weight -= group.sum(model.gradient(weight, step, group.rank, group.world))
        rank.complete(step, weight)
    rank.witness("finished", options.steps, weight=weight)


if __name__ == "__main__":
    main()
