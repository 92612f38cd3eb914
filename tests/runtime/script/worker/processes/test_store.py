"""The workers' store answers the clients of torch as torch's own server does."""

from __future__ import annotations

import random
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from torch.distributed import DistError, TCPStore

from distroml.runtime.control.messages import Join
from distroml.runtime.script.worker.processes import torchrun_env
from distroml.runtime.script.worker.processes.addresses import LastStart, RankEndpoints
from distroml.runtime.script.worker.processes.store.server import StoreServer
from distroml.runtime.script.worker.processes.store.wire import (
    Query,
    RequestReader,
    integer,
    string,
)
from distroml.spec import MAX_SCRIPT_RANKS

HOST = "127.0.0.1"
TIMEOUT = timedelta(seconds=30)
GREETING = struct.pack("=BI", 0, 0x3C85F7CE)
SERVING = """
import socket, sys
from distroml.runtime.script.worker.processes.store.server import StoreServer
print(StoreServer(socket.create_server(("127.0.0.1", 0))).port, flush=True)
sys.stdin.read()
"""


@pytest.fixture
def port() -> Iterator[int]:
    """Serve from another process, as a worker does: some of torch's queries wait with the GIL held."""
    command = [sys.executable, "-c", SERVING]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield int(process.stdout.readline())
        process.kill()


@pytest.fixture
def server() -> Iterator[StoreServer]:
    with closing(StoreServer(socket.create_server((HOST, 0)))) as served:
        yield served


def _client(port: int) -> Any:
    return TCPStore(HOST, port, is_master=False, timeout=TIMEOUT)


def _random_call(store: Any, draw: random.Random) -> object:
    key, other = draw.sample("abcd", 2)
    value, expected = draw.choices(["", "1", "x" * 5000], k=2)
    calls = [
        lambda: store.set(key, value),
        lambda: store.append(key, value),
        lambda: store.compare_set(key, expected, value),
        lambda: store.multi_set([key, other], [value, expected]),
        lambda: store.check([key]) and store.get(key),
        lambda: store.check([key, other]) and store.multi_get([key, other]),
        lambda: store.add(f"count/{key}", draw.randint(-5, 5)),
        lambda: store.barrier(f"barrier/{key}", 1),
        lambda: store.delete_key(key),
        lambda: (store.num_keys(), sorted(store.list_keys())),
        lambda: store.queue_push(f"queue/{key}", value),
        lambda: store.check([f"queue/{key}"]) and store.queue_pop(f"queue/{key}"),
        lambda: store.queue_len(f"queue/{key}"),
    ]
    return draw.choice(calls)()


def test_random_queries_get_the_answers_of_torchs_server(port: int) -> None:
    def answers(port: int) -> list[object]:
        store, draw = _client(port), random.Random(0)
        return [_random_call(store, draw) for _ in range(600)]

    theirs = TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
    assert answers(port) == answers(theirs.port)


def test_clients_wait_for_keys_barriers_and_queues(port: int) -> None:
    def rank(number: int) -> tuple[list[bytes], int, bytes]:
        store = _client(port)
        store.set(str(number), f"rank {number}")
        values = store.multi_get(["0", "1", "2"])
        store.add("arrived", 1)
        store.barrier("all", 3)
        arrived = store.add("arrived", 0)
        store.queue_push(f"to {(number + 1) % 3}", str(number))
        return values, arrived, store.queue_pop(f"to {number}")

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(rank, range(3)))
    assert results == [([b"rank 0", b"rank 1", b"rank 2"], 3, one) for one in (b"2", b"0", b"1")]


def test_a_wait_that_has_timed_out_gets_no_late_reply(port: int) -> None:
    store = _client(port)
    with pytest.raises(DistError, match="timeout"):
        store.wait(["late"], timedelta(milliseconds=1))
    assert store.add("late", 7) == 7


def test_a_value_may_be_larger_than_all_buffers(port: int) -> None:
    store, value = _client(port), random.randbytes(8 << 20)
    store.set("large", value)
    assert (store.get("large") == value, store.check(["large"])) == (True, True)


def test_closing_disconnects_clients_and_frees_the_port(server: StoreServer) -> None:
    with socket.create_connection((HOST, server.port), timeout=30) as client:
        client.sendall(GREETING + bytes([Query.PING]) + b"ping")
        assert client.recv(4) == b"ping"
        server.close()
        assert client.recv(1) == b""
    socket.create_server((HOST, server.port)).close()


CROWDED = """
import os, resource, socket, sys, time
from pathlib import Path
resource.setrlimit(resource.RLIMIT_NOFILE, (64, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
from distroml.runtime.script.worker.processes.program import Launch, Program
from distroml.runtime.script.worker.processes.store.server import StoreServer
print(StoreServer(socket.create_server(("127.0.0.1", 0))).port, flush=True)
folder = Path(input())
script = Program(Launch(["sh", "-c", "ulimit -Sn"], dict(os.environ), folder), folder)
script.start(1, {})
os.waitpid(script.pid, 0)
"""


@pytest.mark.integration
def test_the_store_outgrows_the_soft_limit_on_files_which_the_script_keeps(tmp_path: Path) -> None:
    command = [sys.executable, "-c", CROWDED]
    with ExitStack() as opened:
        worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        opened.enter_context(worker)
        opened.callback(worker.kill)
        port = int(worker.stdout.readline())
        for _ in range(200):
            client = opened.enter_context(socket.create_connection((HOST, port), timeout=30))
            client.sendall(GREETING + bytes([Query.PING]) + b"ping")
            assert client.recv(4) == b"ping"
        assert worker.communicate(f"{tmp_path}\n", timeout=30)[0] == "64\n"


def test_a_request_may_arrive_byte_by_byte() -> None:
    reader, sent = RequestReader(), GREETING + bytes([Query.ADD]) + string(b"k") + integer(-2)
    requests = [one for byte in sent for one in reader.feed(bytes([byte]))]
    assert requests[1:] == [(Query.ADD, [b"k", -2])]


def test_requests_of_torch_before_2_2_are_understood() -> None:
    reader, key, value = RequestReader(), string(b"k"), string(b"v")
    assert reader.feed(b"\0" + key + value) == [(Query.SET, [b"k", b"v"])]
    assert reader.feed(b"\x08" + key + value) == [(Query.APPEND, [b"k", b"v"])]
    assert reader.feed(b"\7" + key) == reader.feed(b"\x08" + key) == [(Query.DELETE_KEY, [b"k"])]


@pytest.mark.parametrize(
    ("sent", "is_outdated"),
    [(b"GET / HTTP/1.1\r\n", False), (b"\0" + integer(-1), False), (GREETING + b"\x63", True)],
    ids=["health check", "bad length", "newer torch"],
)
def test_a_client_that_is_not_understood_is_disconnected_alone(
    server: StoreServer, sent: bytes, is_outdated: bool
) -> None:
    other = _client(server.port)
    with socket.create_connection((HOST, server.port), timeout=30) as client:
        client.sendall(sent)
        assert client.recv(1) == b""
    assert (other.add("k", 1), server.is_outdated) == (1, is_outdated)


def test_without_the_workers_store_rank_0_can_host_one_at_its_own_port() -> None:
    join = Join(generation=2, rank=0, local_rank=0, world_size=1, checkpoint=None)
    with closing(RankEndpoints(HOST, keeps_store=False)) as place:
        offer = place.offer({}, False, LastStart())
        told = torchrun_env.of_generation(join, offer.store, [offer.address])
        assert told["TORCHELASTIC_USE_AGENT_STORE"] == "False"
        store = TCPStore(told["MASTER_ADDR"], int(told["MASTER_PORT"]), 1, True, TIMEOUT)
        assert store.add("k", 1) == 1


def test_a_script_can_be_started_with_the_variables_of_the_largest_generation() -> None:
    join = Join(generation=1, rank=0, local_rank=0, world_size=MAX_SCRIPT_RANKS, checkpoint=None)
    told = torchrun_env.of_generation(join, "", ["10.100.100.100:40000"] * MAX_SCRIPT_RANKS)
    assert max(map(len, told.values())) < 128 * 1024, "Linux starts no program with a longer one"


def test_a_chosen_port_that_is_taken_is_replaced(server: StoreServer) -> None:
    with closing(RankEndpoints(HOST, keeps_store=True, store_at=(HOST, server.port))) as place:
        port = int(place.offer({}, False, LastStart()).store.rpartition(":")[2])
        assert port != server.port
        assert _client(port).add("k", 1) == 1
