"""A script without torch, whose ranks pass a byte round a ring in each step. A failure breaks it, as it would a collective.

Rank 0 prints each step and appends it to ``stamps``. Each rank writes its host and pid to ``rank-RANK``.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import time

MEETING_PORT, RING_PORT = 27501, 27502
STEP_S, RETRY_S = 0.5, 0.1


def main() -> None:
    """Run until the process is killed, or a neighbour has gone."""
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    with open(f"rank-{rank}", "w") as file:
        file.write(f"{socket.gethostname()} {os.getpid()}")
    with socket.create_server(("", RING_PORT)) as door:
        onward = _connect(_next_host(rank, size), RING_PORT)
        before = door.accept()[0]
    for step in itertools.count(1):
        if rank == 0:
            onward.sendall(b".")
        if not before.recv(1):
            raise ConnectionError(f"rank {(rank - 1) % size} has closed its connection")
        if rank:
            onward.sendall(b".")
            continue
        with open("stamps", "a") as file:
            file.write(f"[0, {os.getpid()}, {step}, {time.monotonic()}]\n")
        print(f"step {step}: loss 0.5", flush=True)  # DistroML counts steps by their metrics
        time.sleep(STEP_S)


def _next_host(rank: int, size: int) -> str:
    """Wait until all ranks have called rank 0, and return the address of the next one in the ring."""
    master = os.environ["MASTER_ADDR"]
    if rank:
        with _connect(master, MEETING_PORT) as call:
            call.sendall(str(rank).encode())
            return call.recv(256).decode()
    calls: dict[int, socket.socket] = {}
    with socket.create_server(("", MEETING_PORT), backlog=size) as door:
        while len(calls) < size - 1:
            call = door.accept()[0]
            calls[int(call.recv(16))] = call
    hosts = {other: call.getpeername()[0] for other, call in calls.items()}
    for other, call in calls.items():
        call.sendall(hosts.get(other + 1, master).encode())
        call.close()
    return str(hosts[1])


def _connect(host: str, port: int) -> socket.socket:
    while True:
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection((host, port))
        time.sleep(RETRY_S)


if __name__ == "__main__":
    main()
