"""After the loss of a node, any number of ranks gets any part of any old rank's blobs, over real connections."""

import pickle
import random
from functools import partial

import pytest
import torch

from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.script.inside.restore.rollback.network.peers import Peers
from distroml.runtime.script.inside.restore.rollback.resizing.transfer import Transfer, Want
from distroml.runtime.script.inside.restore.rollback.snapshots import Snapshots
from tests.runtime.script.inside.restore.rollback.ranks import on_each
from tests.runtime.script.inside.restore.rollback.test_snapshots import job, tensor_of  # noqa: F401

pytestmark = pytest.mark.integration


def start_resized(job, nodes):  # noqa: F811
    job.ranks = on_each(Snapshots, *job.places(nodes))
    labels = on_each(partial(Snapshots.recover, may_resize=True), job.ranks)
    return {label and (label.step, label.rank_count) for label, _ in labels}


@pytest.mark.parametrize("seed", range(8))
def test_each_rank_gets_the_parts_that_it_asks_for(job, seed):  # noqa: F811
    chance = random.Random(seed)
    nodes = [0, 1, *chance.choices(range(3), k=chance.randint(0, 3))]
    states = ["".join(chance.choices("ABCDEFabc", k=4)) for _ in nodes]
    job.start(nodes)
    job.take(5, states)
    left = [*{*nodes} - {chance.choice(nodes)}]
    count = chance.choice([count for count in range(len(left), 7) if count != len(nodes)])
    assert start_resized(job, [*left, *chance.choices([*left, 9], k=count - len(left))]) == {(5, len(nodes))}  # fmt: skip

    def fetch(snapshots, old_ranks):
        transfer, wants, expected = Transfer(snapshots, Peers(snapshots.network, "test")), [], []
        for rank, outline in transfer.outlines(old_ranks).items():
            digests = pickle.loads(outline.numpy().tobytes())
            for name, digest in zip(states[rank], digests, strict=True):
                region = Region((2, len(tensor_of(name)) // 2), (0, 1), (2, 3))
                wants.append((Want(rank, digest, region), torch.zeros(3, 2, dtype=torch.uint8).T))
                expected.append([[ord(name)] * 3] * 2)
        transfer.fill(wants)
        assert [target.tolist() for _, target in wants] == expected

    asked = [chance.sample(range(len(nodes)), chance.randint(0, 2)) for _ in job.ranks]
    on_each(fetch, job.ranks, asked)


def test_ranks_that_return_before_a_step_find_their_own_snapshot(job):  # noqa: F811
    job.start([0, 1, 2])
    job.take(5, ["A", "B", "C"])
    assert start_resized(job, [0, 1]) == {(5, 3)}
    job.take(5, ["D", "E"])
    assert start_resized(job, [0, 1, 3]) == {(5, 3)}
    assert job.states() == ["A", "B", "C"]
    start_resized(job, [0, 1])
    job.take(6, ["F", "G"])
    assert start_resized(job, [0, 1, 3]) == {(6, 2)}
