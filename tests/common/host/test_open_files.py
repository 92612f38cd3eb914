"""A process that can open no more files goes on with what it has, and lets nobody wait for nothing."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import selectors
import socket
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from distroml.common.host.open_files import AcceptErrorHandler
from distroml.http.server.crowd import fit_to_file_limit
from distroml.http.server.limits import HttpSettings

LIMIT_S = 30.0
SERVER = """
import asyncio, sys
from distroml.common.host import open_files

async def echo(reader, writer):
    while line := await reader.readline():
        writer.write(line)
    writer.close()

async def main():
    open_files.set_limit(40)
    asyncio.get_running_loop().set_exception_handler(open_files.AcceptErrorHandler().handle)
    server = await asyncio.start_server(echo, "127.0.0.1", 0, backlog=1024)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()

asyncio.run(main())
"""


@pytest.fixture
def server() -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-c", SERVER],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        yield process
        process.kill()


def answers(connection: socket.socket) -> bool:
    """Whether the server answers; False where it hung up."""
    try:
        connection.sendall(b"hello\n")
        return connection.recv(64) == b"hello\n"
    except ConnectionError:
        return False


def answers_anew(address: tuple[str, int]) -> bool:
    """Whether the server takes one more connection."""
    with socket.create_connection(address, LIMIT_S) as connection:
        return answers(connection)


@pytest.mark.integration
def test_a_full_table_turns_connections_away_and_keeps_those_it_has(
    server: subprocess.Popen[str],
) -> None:
    assert server.stdout is not None
    assert server.stderr is not None
    address = ("127.0.0.1", int(server.stdout.readline()))
    with contextlib.ExitStack() as stack:
        crowd = [
            stack.enter_context(socket.create_connection(address, LIMIT_S)) for _ in range(200)
        ]
        served = [answers(one) for one in crowd]
        assert served[0]
        assert 10 < sum(served) < 40
        assert answers(crowd[0])
    ends_s = time.monotonic() + LIMIT_S  # it has yet to see that the others are gone
    while not answers_anew(address):
        assert time.monotonic() < ends_s, "no new connection is served again"
    server.kill()
    said = server.stderr.read()
    assert said.count("\n") == 1, said
    assert "Too many open files (this process may open 40" in said


def test_connections_leave_room_for_all_else() -> None:
    few, many = (fit_to_file_limit(HttpSettings(), files) for files in (1024, 1_000_000))
    assert (few.connections_max, few.backlog) == (512, 64)
    assert many == HttpSettings()


async def test_a_connection_that_takes_the_lent_descriptor_leaves_one_to_turn_others_away(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    doorkeeper, loop = AcceptErrorHandler(), asyncio.get_running_loop()
    full = OSError(errno.EMFILE, "Too many open files")

    def no_room(*_: object) -> int:
        raise full

    with socket.create_server(("127.0.0.1", 0)) as listener, monkeypatch.context() as patched:
        listener.setblocking(False)
        doorkeeper.handle(loop, {"exception": full, "socket": listener})
        patched.setattr("os.open", no_room)
        await asyncio.sleep(0)
        with socket.create_connection(listener.getsockname(), LIMIT_S) as late:
            with selectors.DefaultSelector() as arrival:
                arrival.register(listener, selectors.EVENT_READ)
                assert arrival.select(LIMIT_S)
            doorkeeper.handle(loop, {"exception": full, "socket": listener})
            assert not answers(late)
