"""What the start, a snapshot and a restart cost each rank for Llama 2 with Adam in float32, in counted work.

The ranks are threads with real connections. Their blobs have real sizes and no contents.
"""

import hashlib
import sys
from collections import Counter
from functools import partial

import pytest

from distroml.common.host import open_files
from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.network import placement
from distroml.runtime.script.inside.restore.rollback.network.links import Links
from distroml.runtime.script.inside.restore.rollback.network.peers import CHILDREN, Network, Peers
from distroml.runtime.script.inside.restore.rollback.plans import Holding, Label, Offer
from distroml.runtime.script.worker.processes.store.contents import Contents
from distroml.runtime.script.worker.processes.store.wire import Query
from tests.runtime.script.inside.restore.rollback.ranks import on_each, rank_infos, store

TEAM = 8
OUTLINE_BYTES = 2**19
MODELS = {"7B": (32, 4096, 4096, 11008), "70B": (80, 8192, 1024, 28672)}


def tensor_bytes(model):
    layers, width, keys, hidden = MODELS[model]
    rows = [*[width, width, keys, keys, hidden, hidden, hidden, 1, 1] * layers, 32000, 32000, 1]
    return [4 * width * count for count in rows] * 3


@pytest.fixture
def work(monkeypatch):
    """Counts each rank's messages and received bytes, and the requests to the store."""
    counts, send, receive, answer = Counter(), Links.send, Links.receive, Contents.answer

    def sending(links, channel, peer, buffers):
        counts["messages", links] += 1
        send(links, channel, peer, buffers)

    def receiving(links, channel, peer, buffers):
        counts["bytes", links] += sum(map(len, buffers))
        counts["peer", links, peer] = 1
        receive(links, channel, peer, buffers)

    def answering(contents, client, request):
        counts["store"] += request[0] != Query.CHECK  # a rank polls while its parent is late
        answer(contents, client, request)

    monkeypatch.setattr(Links, "send", sending)
    monkeypatch.setattr(Links, "receive", receiving)
    monkeypatch.setattr(Contents, "answer", answering)
    return counts


def most(work, kind):
    return max(count for key, count in work.items() if key[0] == kind)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("model", "ranks", "shards"),
    [
        pytest.param("7B", 16, 16, id="7B-fsdp"),
        pytest.param("7B", 16, 1, id="7B-ddp"),
        pytest.param("70B", 16, 16, id="70B-on-16"),
        pytest.param("70B", 512, 512, id="70B-fsdp"),
        pytest.param("70B", 512, 64, id="70B-hsdp"),
    ],
)
def test_the_work_of_a_rank_depends_on_its_own_tensors_alone(model, ranks, shards, work):
    open_files.raise_limit_to(16 * ranks)
    sizes = [size // shards for size in tensor_bytes(model)]
    nodes, calls = [rank // TEAM for rank in range(ranks)], Counter()
    with store() as address:
        where = rank_infos(nodes, store=address)
        networks = on_each(Network, where)

    def choose_buddy(peers):
        return peers.ask(peers.rank % shards, partial(plans.pair, where[0]))

    def take(peers, pairing):
        names = (b"%d %d" % (peers.rank % shards, at) for at in range(len(sizes)))
        digests = (hashlib.md5(name).digest() for name in names)
        offer = Offer({b"%d" % peers.rank: OUTLINE_BYTES} | dict(zip(digests, sizes, strict=True)))
        if peers.rank < 2 * TEAM:  # the root, other first ranks of a node, and the rest
            sys.setprofile(lambda *_: calls.update([peers.rank]))
        own, transfers = placement.place(peers, pairing, offer)
        piece_count = peers.agree(len(own.pieces), sum)
        sys.setprofile(None)
        holding = Holding(
            own.blobs | transfers.holding.blobs, own.pieces | transfers.holding.pieces
        )
        fetched = sum(sum(wanted.values()) for wanted in transfers.receives.values())
        stored = sum(plans.sizes_in(own.pieces).values())
        return {Label(1, 1, 1, ranks, piece_count): holding}, stored, fetched

    def recover(peers, arena):
        report = peers.team.ask(arena, plans.whole_pieces)
        label, sends, sources = peers.ask(report, partial(plans.plan_recovery, nodes))
        blobs, pieces = arena.get(label, ((), {}))
        outgoing = {rank: {key: pieces[key] for key in keys} for rank, keys in sends.items()}
        receives = placement.negotiate(peers, blobs, outgoing, sources).receives
        return sum(sum(wanted.values()) for wanted in receives.values())

    try:
        groups = [*map(Peers, networks)]
        pairings = on_each(choose_buddy, groups)
        assert work["store"] <= 5 * ranks
        assert most(work, "bytes") <= 200 * ranks

        work.clear()
        arenas, stored, fetched = zip(*on_each(take, groups, pairings), strict=True)
        blobs = TEAM * len(sizes)
        assert most(work, "messages") <= (CHILDREN + 1) + 2 * (TEAM - 1) + 2
        assert most(work, "bytes") <= 80 * blobs
        assert max(calls.values()) <= 25 * blobs
        connections = Counter(key[1] for key in work if key[0] == "peer")
        assert max(connections.values()) <= (CHILDREN + 1) + (TEAM - 1) + 2
        share = sum(sizes) / (TEAM if shards == 1 else 1)
        assert max(stored) <= 1.1 * share + OUTLINE_BYTES
        assert set(fetched) == {OUTLINE_BYTES + sum(sizes) * (shards == ranks)}

        work.clear()
        fetched = on_each(recover, groups, [*[{}] * TEAM, *arenas[TEAM:]])
        assert sum(fetched[:TEAM]) == sum(stored[:TEAM])
        assert not any(fetched[TEAM:])
        assert most(work, "bytes") <= 100 * blobs + 100 * ranks
    finally:
        for network in networks:
            network.links.close()
