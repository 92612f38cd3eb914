"""Exchanges between the ranks of one host give what Gloo's give, and break as they do."""

import threading

import pytest
import torch

from distroml.runtime.training.communication.backends import same_host
from distroml.runtime.training.communication.backends.same_host import (
    OPEN_AFTER,
    SLOT_BYTES,
    HostLine,
)
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from tests.runtime.worker.rank_threads import TIMEOUT_S, run_ranks


def gathered(group, value, size_bytes):
    copies = torch.full((group.world_size, size_bytes), value, dtype=torch.uint8)
    output = torch.empty(copies.numel(), dtype=torch.uint8)
    HostLine.of(group).all_gather_into(output, copies)
    return output.unique_consecutive().tolist()


def opened(group):
    line = HostLine.of(group)
    for _ in range(OPEN_AFTER):
        line.barrier()
    group.barrier()
    return line


@pytest.mark.integration
@pytest.mark.parametrize("one_host", [True, False])
def test_each_rank_gets_what_all_sent_in_that_very_exchange(one_host, monkeypatch):
    if not one_host:
        monkeypatch.setattr(same_host, "share", lambda *_: None)
    sizes = [8, 50_000, 1] * 20 + [SLOT_BYTES, SLOT_BYTES + 1, 8]

    def work(group):
        return [gathered(group, turn + group.rank, size) for turn, size in enumerate(sizes)]

    assert run_ranks(3, work) == [[[turn, turn + 1, turn + 2] for turn in range(len(sizes))]] * 3


def test_a_rank_that_leaves_frees_those_that_wait_for_it():
    freed = []
    # In Gloo's barrier, only its agent would free a rank that waits for another survivor.
    out_of_gloo = threading.Barrier(3)

    def work(group):
        with pytest.raises(CollectiveBroken):  # noqa: PT012
            line = opened(group)
            out_of_gloo.wait(TIMEOUT_S)
            if group.rank == 0:
                group.abort("it leaves")
            line.barrier()
        freed.append(group.rank)

    with pytest.raises(CollectiveBroken):
        run_ranks(3, work)
    assert sorted(freed) == [0, 1, 2]


def test_parts_of_different_sizes_are_no_result():
    results = []

    def work(group):
        opened(group)
        results.append(gathered(group, 1, 8 + group.rank))

    with pytest.raises(CollectiveBroken):
        run_ranks(2, work)
    assert results == []
