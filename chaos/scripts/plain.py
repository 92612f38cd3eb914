"""A mock training script without torch, which starts quickly and uses little CPU.

Each step hashes the state together with a contribution from every rank. No rank can therefore advance alone, and a rank
with a different state changes the result. The number of ranks does not.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import socket
import time

from chaos.scripts import saves
from chaos.scripts.witness import Witness

SAMPLES = 12
STEP_S = 0.04
SAVE_EVERY = 25
TIMEOUT_S = 10.0
RETRY_S = 0.02
NUMBER_BYTES = 40


class Group:
    """A minimal process group that connects all ranks to rank 0 at the port reserved for JAX's coordinator."""

    def __init__(self) -> None:
        self.rank, self.size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        host, _, port = os.environ["JAX_COORDINATOR_ADDRESS"].rpartition(":")
        socket.setdefaulttimeout(TIMEOUT_S)
        if self.rank == 0:
            with socket.create_server((host, int(port)), reuse_port=True) as server:
                self._peers = [server.accept()[0] for _ in range(self.size - 1)]
        else:
            self._peers = [_connect(host, int(port))]

    def sum(self, number: int = 0) -> int:
        """Return the sum of ``number`` over all ranks. Raise ``OSError`` if a rank is lost."""
        if self.rank == 0:
            number += sum(map(_receive, self._peers))
        for peer in self._peers:
            peer.sendall(number.to_bytes(NUMBER_BYTES))
        return number if self.rank == 0 else _receive(self._peers[0])


def _connect(host: str, port: int) -> socket.socket:
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return socket.create_connection((host, port))
        except ConnectionRefusedError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(RETRY_S)


def _receive(peer: socket.socket) -> int:
    data = b""
    while len(data) < NUMBER_BYTES:
        if not (more := peer.recv(NUMBER_BYTES - len(data))):
            raise ConnectionResetError("Connection closed by peer")
        data += more
    return int.from_bytes(data)


def _hashed(state: str, number: int) -> str:
    return hashlib.sha256(f"{state}/{number}".encode()).hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--sharded", action="store_true", help="each rank saves a shard")
    args = parser.parse_args()
    witness = Witness()
    done, state, _ = saves.resume(witness)
    witness.fork_child()
    group = Group()
    everything = range(group.size if group.rank == 0 else 0)
    own = [group.rank] if args.sharded else everything
    saves.OUT.mkdir(exist_ok=True)
    with (saves.OUT / f"rank-{group.rank}.log").open("a") as log:
        for step in range(done + 1, args.steps + 1):
            time.sleep(STEP_S)
            samples = range(group.rank, SAMPLES, group.size)
            state = _hashed(
                state, group.sum(sum(int(_hashed(state, sample), 16) for sample in samples))
            )
            witness.beat()
            print(step, state, file=log, flush=True)
            if group.rank == 0:
                print(f"step {step}: loss {int(state[:4], 16) / 256}")
            if step % SAVE_EVERY == 0:
                saves.write(saves.Save(step, state), own, group.size, group.sum)
    if group.rank == 0:
        saves.write_result(state)


if __name__ == "__main__":
    main()
