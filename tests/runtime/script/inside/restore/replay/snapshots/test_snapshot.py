"""A snapshot and a note make another process's objects what this one's were."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Snapshots
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.variables.carried import Variables
from tests.runtime.script.inside.restore.replay.snapshots.undisturbed import Undisturbed


class Rank:
    def __init__(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.trained = nn.Conv2d(3, 4, 2).to(torch.bfloat16, memory_format=torch.channels_last)
        self.frozen = nn.Linear(600, 600).requires_grad_(False)
        self.model = nn.Sequential(self.trained, self.frozen)
        self.model.register_buffer("large", torch.zeros(20_000))
        self.optimizer = torch.optim.SGD(self.trained.parameters(), lr=0.1)
        self.snapshots = Snapshots(
            Inventory([self.model], [self.optimizer]), list, 16, Undisturbed()
        )

    def take(self, boundary: int = 1):  # type: ignore[no-untyped-def]
        return self.snapshots.take(boundary, boundary, None, thorough=True)


def test_dtypes_strides_and_flags_come_back() -> None:
    lost, new = Rank(0), Rank(1)
    exact = lost.optimizer.state[lost.trained.weight]["sum"] = (
        lost.trained.weight.float().detach() / 3
    )
    lost.trained.bias.requires_grad_(False)
    lost.frozen.eval()
    snapshot, note = lost.take()
    new.snapshots.restore(snapshot, lost.snapshots.tensors(1), note)
    restored = new.optimizer.state[new.trained.weight]["sum"]
    assert (restored.dtype, restored.stride()) == (torch.float32, exact.stride())
    assert restored.equal(exact)
    assert new.frozen.weight.equal(lost.frozen.weight)
    assert not new.trained.bias.requires_grad
    assert (new.trained.training, new.frozen.training) == (True, False)


@pytest.mark.parametrize("through_data", [False, True])
def test_frozen_weights_are_copied_only_once_they_change(through_data: bool) -> None:
    rank = Rank(0)
    rank.take(1)
    assert "0.1.weight" not in rank.snapshots.tensors(1).trained.weights
    (rank.frozen.weight.data if through_data else rank.frozen.weight).mul_(2)
    assert rank.snapshots.tensors(1) is None
    rank.take(2)
    assert "0.1.weight" in rank.snapshots.tensors(2).trained.weights


def test_a_large_buffer_that_only_the_lost_rank_had_arrives() -> None:
    lost, survivor, new = Rank(0), Rank(0), Rank(0)
    lost.model.large[7] = 1
    snapshot, _ = survivor.take()
    new.snapshots.restore(snapshot, survivor.snapshots.tensors(1), lost.take()[1])
    assert new.model.large.equal(lost.model.large)


def test_a_buffer_that_is_too_large_to_be_sent_is_named() -> None:
    lost, survivor = Rank(0), Rank(0)
    lost.model.large = torch.ones(lost.snapshots.replicas.step_room_bytes // 4 + 1)
    snapshot, _ = survivor.take()
    with pytest.raises(DistroMLError, match="the buffer 'large' that no other rank has"):
        Rank(0).snapshots.restore(snapshot, survivor.snapshots.tensors(1), lost.take()[1])


class Nesting(torch.optim.Optimizer):
    """Has an inner optimizer and a counter, neither of which is in its ``state_dict``."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.base, self.calls = torch.optim.Adam(self.param_groups), 0
        self.param_groups = self.base.param_groups

    def step(self):
        self.calls += 1
        self.param_groups[0]["lr"] /= self.calls
        self.base.step()


def test_a_users_optimizer_comes_back_with_all_that_it_keeps() -> None:
    def start():
        model = nn.Linear(2, 2)
        optimizer = Nesting(model.parameters())
        own = {"": Variables(dict, lambda: [optimizer, *model.parameters()])}
        return (
            model,
            optimizer,
            Snapshots(Inventory([model], [optimizer], own), list, 2, Undisturbed()),
        )

    def train(model, optimizer, _):
        for _ in range(2):
            optimizer.zero_grad()
            model(torch.ones(2)).square().sum().backward()
            optimizer.step()
        return model.weight.tolist()

    lost, new = start(), start()
    lost[2].take(1, 1, None, thorough=True)
    train(*lost)
    snapshot, note = lost[2].take(2, 2, None, thorough=True)
    new[2].restore(snapshot, lost[2].tensors(2), note)
    assert train(*new) == train(*lost)
