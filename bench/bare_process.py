"""A minimal asyncio barrier with DistroML's topology, as the baseline for socket and event loop costs.

Each worker writes one byte to its agent over a Unix socket. Once all its workers have, the agent writes one byte to the
server over TCP, and the server responds once all agents have. There are no names, fencing or loss handling, so this is
not a usable barrier.
"""

from __future__ import annotations

import array
import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path

from bench.players import take_orders
from bench.processes import until

BYTE = b"\x01"


class Counting(asyncio.Protocol):
    """A connection that reports each received byte to its ``Hall`` as an arrival."""

    def __init__(self, hall: Hall) -> None:
        self._hall = hall

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._hall.connections.append(transport)

    def data_received(self, data: bytes) -> None:
        self._hall.hear(len(data))


class Hall:
    """A barrier for ``expected`` connections. With an ``upstream``, it waits for the server before releasing them."""

    def __init__(self, expected: int) -> None:
        self._expected, self._heard = expected, 0
        self.connections: list[asyncio.WriteTransport] = []
        self.upstream: asyncio.WriteTransport | None = None

    def hear(self, count: int) -> None:
        self._heard += count
        if self._heard == self._expected:
            self._heard = 0
            if self.upstream is None:
                self.answer()
            else:
                self.upstream.write(BYTE)

    def answer(self) -> None:
        for connection in self.connections:
            connection.write(BYTE)


class Upstream(asyncio.Protocol):
    """An agent's connection with the server."""

    def __init__(self, hall: Hall) -> None:
        self._hall = hall

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._hall.upstream = transport

    def data_received(self, data: bytes) -> None:
        self._hall.answer()


class BareWorker(asyncio.Protocol):
    """A worker that sends one byte per barrier and records when the response arrives."""

    def __init__(self) -> None:
        self._transport: asyncio.WriteTransport | None = None
        self.arrived_s = array.array("d")
        self.released_s = array.array("d")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._transport = transport

    def arrive(self) -> None:
        assert self._transport is not None
        self.arrived_s.append(time.monotonic())
        self._transport.write(BYTE)

    def data_received(self, data: bytes) -> None:
        self.released_s.append(time.monotonic())


class Orders:
    """The commands that the benchmark can send to this process."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._workers: list[BareWorker] = []
        self._servers: list[asyncio.Server] = []

    async def serve(self, agents: int) -> int:
        """Start the barrier server and return its port."""
        hall = Hall(agents)
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Counting(hall), "127.0.0.1", 0)
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def employ(self, port: int, workers: list[int]) -> None:
        """Start one agent per entry of ``workers``, with that many workers."""
        loop = asyncio.get_running_loop()
        for number, count in enumerate(workers):
            hall = Hall(count)
            path = os.fspath(self._directory / str(number))
            self._servers.append(await loop.create_unix_server(lambda h=hall: Counting(h), path))  # type: ignore[misc]
            await loop.create_connection(lambda h=hall: Upstream(h), "127.0.0.1", port)  # type: ignore[misc]
            for _ in range(count):
                worker = BareWorker()
                await loop.create_unix_connection(lambda w=worker: w, path)  # type: ignore[misc]
                self._workers.append(worker)

    async def meet(
        self, name: str, rounds: int, first_s: float, period_s: float
    ) -> list[list[list[float]]]:
        """Run ``rounds`` barriers, one every ``period_s`` from the monotonic time ``first_s``.

        Return each worker's arrival times and release times.
        """
        for worker in self._workers:
            del worker.arrived_s[:], worker.released_s[:]
        for number in range(rounds):
            await asyncio.sleep(max(0.0, first_s + number * period_s - time.monotonic()))
            for worker in self._workers:
                worker.arrive()
            await until(
                lambda number=number: all(len(w.released_s) > number for w in self._workers),  # type: ignore[misc]
                f"all workers to pass barrier {number}",
            )
        return [[list(worker.arrived_s), list(worker.released_s)] for worker in self._workers]


async def _main() -> None:
    with tempfile.TemporaryDirectory(prefix="dml-") as directory:
        orders = Orders(Path(directory))
        await take_orders({name: getattr(orders, name) for name in ("serve", "employ", "meet")})


if __name__ == "__main__":
    sys.exit(asyncio.run(_main()))
