"""Chunks from other nodes before the bucket is asked again."""

import asyncio
import itertools

import pytest
from msgspec.structs import replace

from distroml.model.levels import Feature
from distroml.runtime.datasets.cache.server.peers import fetching, wire
from distroml.runtime.datasets.cache.server.peers.selection import MAX_ASKED, choose, to_ask
from distroml.runtime.datasets.cache.server.peers.wire import Stage
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from tests.runtime.datasets.cache.server.world import Data, World, fresh_url, ranges


@pytest.fixture
async def world(tmp_path, monkeypatch):
    monkeypatch.setattr(fetching, "REPLY_TIMEOUT_S", 30.0)  # whatever the load
    async with World(tmp_path, "abc") as made:
        for name in "abc":
            made.start(name)
        yield made


def recorded(world, change=lambda message: message):
    messages = []

    def tamper(sender, target, message):
        messages.append(message)
        return change(message) if sender == "a" else message

    world.network.tamper = tamper
    return messages


@pytest.mark.integration
async def test_a_chunk_comes_from_the_node_that_has_it(world, proxy):
    size_bytes = 2 * CHUNK_BYTES + 1
    data = world.register(Data(fresh_url(proxy), 2, size_bytes))
    await world.read(data, node="a")
    await world.read(data, [0, 1, 0], node="b")
    assert world.sources("b") == {"peer": 2 * size_bytes, "cache": size_bytes}
    assert world.services["a"].peers.exchange.counts["sent_bytes"] == 2 * size_bytes
    assert ranges(proxy) == 2


@pytest.mark.integration
async def test_what_all_want_at_once_is_fetched_once(world, proxy):
    data = world.register(Data(fresh_url(proxy), 30))
    for chunk in range(30):
        await asyncio.gather(*(world.read(data, [chunk], node) for node in "abc"))
    assert sum(world.sources(node).get("store", 0) for node in "abc") == 30_000


async def test_questions_are_batched(world):
    messages, own = recorded(world), world.services["a"].peers
    found = await asyncio.gather(*(own.find(bytes([one]) * 16, 1) for one in range(200)))
    assert found == [None] * 200
    assert [len(one.hashes) for one in messages if isinstance(one, wire.Have)] == [200, 200]


def _wrong(message):
    return replace(message, data=bytes(1000)) if isinstance(message, wire.Part) else message


def _stalls(message):
    return None if isinstance(message, wire.Part) else message


@pytest.mark.integration
@pytest.mark.parametrize("change", [_wrong, _stalls, lambda message: None])
async def test_a_bad_peer_is_tried_once_and_then_left_alone(world, proxy, monkeypatch, change):
    data = world.register(Data(fresh_url(proxy)))
    await world.stop("c")
    await world.read(data, node="a")
    monkeypatch.setattr(fetching, "REPLY_TIMEOUT_S", 0.1)
    messages = recorded(world, change)
    await world.read(data, node="b")
    assert world.sources("b") == {"store": 8000}
    assert sum(isinstance(one, wire.Have) for one in messages) == 1


@pytest.mark.integration
async def test_a_chunk_that_is_gone_or_never_comes_is_taken_from_the_bucket(
    world, proxy, monkeypatch
):
    data = world.register(Data(fresh_url(proxy)))
    await world.read(data, [0], "a")
    world.file_of(data, 0).unlink()
    assert await world.services["a"].peers.find(data.spans[1].hash, 1000) is None
    monkeypatch.setattr(fetching, "FOLLOW_S", 0.1)
    await world.read(data, [0, 1], "b")
    assert world.sources("b") == {"store": 2000}


@pytest.mark.integration
async def test_below_its_level_a_cluster_hears_nothing_of_chunks(world, proxy):
    data, messages = world.register(Data(fresh_url(proxy))), recorded(world)
    world.change(level=Feature.DATASET_PEERS - 1)
    await world.read(data, [0])
    assert messages == []


def test_one_of_several_concurrent_fetchers_is_chosen_evenly():
    stayed = []
    for digest in (number.to_bytes(16) for number in range(600)):
        [one] = [
            node
            for node in "abc"
            if choose(node, digest, {peer: Stage.LOOKING for peer in "abc" if peer != node}).stage
        ]
        stayed.append(one)
    assert all(170 <= stayed.count(node) <= 230 for node in "abc")


def test_of_many_peers_the_helpful_are_always_asked_and_the_others_in_turns():
    names = [f"n{number}" for number in range(100)]
    turns = [to_ask(names, ["n7", "gone"], turn) for turn in range(7)]
    assert all(len(set(asked)) == MAX_ASKED and "n7" in asked for asked in turns)
    assert set(itertools.chain(*turns)) == set(names)
