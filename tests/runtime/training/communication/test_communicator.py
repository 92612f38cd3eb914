"""The calls of ``dist`` that exchange tensors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.step.dist import Dist
from tests.runtime.training.communication.all_calls import check_all
from tests.runtime.training.communication.talking import ENTRYPOINT
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.rank_threads import run_ranks

Call = Callable[[Any], object]
ONES = torch.ones(2)


def alone() -> Dist:
    return Dist(RankGroup(1, 0, 1, "", lambda key, value: None))


@pytest.mark.integration
@pytest.mark.parametrize("world_size", [2, 3])
def test_each_call_gives_the_bits_of_one_process(world_size: int) -> None:
    run_ranks(world_size, lambda group: check_all(Dist(group)))


def test_one_rank_needs_nobody() -> None:
    dist = alone()
    for call in (dist.all_reduce, dist.reduce_scatter, dist.broadcast):
        assert torch.equal(call(ONES.clone()), ONES)
    assert torch.equal(dist.send_recv(ONES, 0, 0), ONES)
    assert torch.equal(dist.all_gather_tensor(ONES), ONES[None])
    assert dist.all_gather(ONES) == [ONES.tolist()]


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda dist: dist.all_reduce(1.0), "needs a tensor, not float"),
        (lambda dist: dist.all_reduce(ONES, "avg"), "no op 'avg'; use 'sum', 'mean'"),
        (lambda dist: dist.all_reduce(ONES.long(), "mean"), "mean in a tensor of torch.int64"),
        (lambda dist: dist.all_reduce(ONES.bool()), "sum in a tensor of torch.bool"),
        (lambda dist: dist.all_gather_tensor(ONES.to_sparse()), "needs a dense tensor"),
        (lambda dist: dist.all_gather_tensor(2 * torch.nn.Parameter(ONES)), "No gradient flows"),
        (lambda dist: dist.reduce_scatter(ONES[0]), "cannot cut one number"),
        (lambda dist: dist.broadcast(ONES, 1), "rank 1; the ranks are 0 to 0"),
        (lambda dist: dist.recv(ONES, None), "rank None"),
        (lambda dist: dist.send(ONES, 0), "would wait for itself"),
        (lambda dist: dist.subgroup([0, 0]), "each once"),
        (lambda dist: dist.subgroup([]), "one rank or more"),
    ],
)
def test_a_wrong_call_says_what_is_wrong(call: Call, said: str) -> None:
    with pytest.raises(DistroMLError, match=said):
        call(alone())


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda dist: dist.all_reduce(torch.ones(1 + dist.rank)), r"float32\[1\].*float32\[2\]"),
        (lambda dist: dist.broadcast(ONES, dist.rank), "source=0.*source=1"),
        (lambda dist: dist.send(ONES, 1 - dist.rank), "from 0 to 1.*from 1 to 0"),
        (
            lambda dist: dist.recv(ONES, 0) if dist.rank else dist.all_gather_tensor(ONES),
            "gather.*message",
        ),
        (lambda dist: dist.subgroup([dist.rank, 1 - dist.rank]).all_gather([1]), r"\[1, 0\]"),
    ],
)
def test_ranks_whose_calls_differ_get_one_error_with_both(call: Call, said: str) -> None:
    def work(group: RankGroup) -> str:
        with pytest.raises(DistroMLError, match=said) as caught:
            call(Dist(group))
        return str(caught.value)

    assert len(set(run_ranks(2, work))) == 1


def test_a_subgroup_of_an_earlier_generation_is_an_error_and_no_lost_rank() -> None:
    dist = alone()
    kept = dist.subgroup([0])
    assert kept is not None
    dist.group.close()
    with pytest.raises(DistroMLError, match="from before the ranks changed"):
        kept.all_gather_tensor(ONES)


@pytest.mark.slow
def test_ranks_that_wait_for_a_killed_one_go_on_with_the_same_bits(agent: AgentStub) -> None:
    spec = job(workers=4, entrypoint=ENTRYPOINT)
    played = play(agent, spec, Kill(1, step=3), Kill(0, step=6, exchange=1))
    assert played.digest == undisturbed(agent, spec).digest
    assert played.steps_lost == [0, 0]
