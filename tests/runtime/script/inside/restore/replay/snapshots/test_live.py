"""A process that is given a live snapshot goes on with the bits of plain torch, or the snapshot is withheld."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn, optim

from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Note, Snapshots
from distroml.runtime.script.inside.restore.replay.snapshots.trained import keeper, live
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.inventory import Inventory
from tests.runtime.script.inside.restore.replay.snapshots.undisturbed import Restarted, Undisturbed

STEPS, LOST_IN = 6, 3
Action = Callable[["Rank"], object]


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keeper, "MAX_COPIED_BYTES", 0)


class Rank:
    """In step ``LOST_IN``, its second layer gets its first gradient, and it also runs ``before`` and ``after`` the update."""

    def __init__(
        self, make: Any = optim.AdamW, before: Action = id, after: Action = id, seed: int = 0
    ) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(40, 40, bias=False), nn.Linear(40, 2, bias=False))
        self.weight, self.optimizer = self.model[0].weight, make(self.model.parameters())
        self.snapshots = Snapshots(
            Inventory([self.model], [self.optimizer]), list, 2, Undisturbed()
        )
        self._before, self._after = before, after
        self.taken: dict[int, Any] = {}
        self.seen: dict[int, tuple[float, float]] = {}

    def pass_boundary(self, boundary: int) -> Note:
        self.snapshots.trained.end_step()
        self.taken[boundary] = self.snapshots.take(boundary, boundary, None, thorough=True)
        return self.taken[boundary][1]

    def backward(self, boundary: int) -> torch.Tensor:
        self.optimizer.zero_grad()
        loss = self.model[: 1 + (boundary >= LOST_IN)](torch.ones(40) / boundary).square().mean()
        loss.backward()
        self.snapshots.trained.drop_before(boundary)
        self.optimizer.param_groups[0]["lr"] *= 0.9
        if boundary == LOST_IN:
            self._before(self)
        return loss

    def train(self, first: int, last: int, *, is_protected: bool = True) -> Rank:
        for boundary in range(first, last + 1):
            if is_protected:
                self.pass_boundary(boundary)
            loss = self.optimizer.step(partial(self.backward, boundary))
            self.seen[boundary] = loss.item(), self.weight.grad.norm().item()
            if boundary == LOST_IN:
                self._after(self)
        return self

    def receive(self, survivor: Rank) -> Rank:
        snapshot, note = survivor.taken[LOST_IN]
        tensors = pickling.loads(pickling.dumps(survivor.snapshots.tensors(LOST_IN)))
        self.snapshots.restore(snapshot, tensors, note)
        return self

    def outcome(self) -> object:
        seen = [self.seen[boundary] for boundary in range(LOST_IN, STEPS + 1)]
        return seen, self.model.state_dict(), self.optimizer.state_dict()["state"]


def assert_recovers(survivor: Rank, **options: Any) -> None:
    new = Rank(**options, seed=1).receive(survivor).train(LOST_IN, STEPS)
    plain = Rank(**options).train(1, STEPS, is_protected=False)
    torch.testing.assert_close(new.outcome(), plain.outcome(), rtol=0, atol=0)
    assert new.taken[LOST_IN][1].sample == survivor.taken[LOST_IN][1].sample


OPTIMIZERS = {
    **{
        name: kind
        for name, kind in vars(optim).items()
        if isinstance(kind, type) and name not in ("Optimizer", "LBFGS", "SparseAdam")
    },
    "fused": partial(optim.AdamW, fused=True),
    "foreach": partial(optim.AdamW, foreach=True),
    "momentum": partial(optim.SGD, momentum=0.9),
    "a rate that is a tensor": lambda weights: optim.Adam(weights, lr=torch.tensor(0.01)),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_new_process_adopts_the_update_of_each_optimizer(name: str) -> None:
    survivor = Rank(OPTIMIZERS[name]).train(1, LOST_IN)
    survivor.pass_boundary(LOST_IN + 1)
    assert survivor.snapshots.tensors(LOST_IN).trained.updated["0.0.weight"] is survivor.weight
    assert_recovers(survivor, make=OPTIMIZERS[name])


def test_before_the_update_nothing_is_copied() -> None:
    survivor = Rank().train(1, LOST_IN - 1)
    survivor.pass_boundary(LOST_IN)
    survivor.backward(LOST_IN)
    assert survivor.snapshots.tensors(LOST_IN).trained.weights["0.0.weight"] is survivor.weight
    assert_recovers(survivor)


@pytest.mark.parametrize("has_adopted", [False, True])
def test_a_new_process_serves_the_next_one(has_adopted: bool) -> None:
    first = Rank(seed=2).receive(Rank().train(1, LOST_IN))
    if has_adopted:
        first.train(LOST_IN, LOST_IN)
    else:
        first.pass_boundary(LOST_IN)
    assert_recovers(first)


def test_a_skipped_update_leaves_both_snapshots_usable() -> None:
    survivor = Rank().train(1, LOST_IN - 1)
    survivor.pass_boundary(LOST_IN)
    survivor.pass_boundary(LOST_IN + 1)
    assert survivor.snapshots.trained.why_copied == ""
    assert_recovers(survivor)


def halve_moment(rank: Rank) -> None:
    rank.optimizer.state[rank.weight]["exp_avg"].mul_(0.5)


def halve_weights(rank: Rank) -> None:
    rank.weight.data.mul_(0.5)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"before": halve_moment}, "uses its optimizer's state"),
        ({"before": lambda rank: copy.deepcopy(rank.optimizer)}, "uses its optimizer's state"),
        ({"after": lambda rank: rank.optimizer.step()}, "several updates"),
        ({"make": partial(optim.SGD, momentum=0.9, nesterov=True, foreach=True)}, "gradients"),
        ({"make": type("Mine", (optim.Adam,), {})}, "its optimizer is Mine"),
    ],
)
def test_what_announces_itself_is_copied_in_time(options: dict[str, Any], reason: str) -> None:
    survivor = Rank(**options).train(1, LOST_IN)
    survivor.pass_boundary(LOST_IN + 1)
    assert reason in survivor.snapshots.trained.why_copied
    assert_recovers(survivor, **options)


def test_the_script_may_do_anything_to_its_model_after_training() -> None:
    survivor = Rank().train(1, LOST_IN)
    survivor.snapshots.trained.end_training()
    halve_weights(survivor)
    assert_recovers(survivor)
    survivor.optimizer.step()
    assert_recovers(survivor)


@pytest.mark.parametrize(
    "options",
    [
        {"before": halve_weights},
        {"after": halve_weights},
        {"after": halve_moment},
        {"after": lambda rank: rank.weight.detach()[0, 1].zero_()},
    ],
)
def test_a_changed_snapshot_is_withheld_and_later_ones_are_copies(options: dict[str, Any]) -> None:
    survivor = Rank(**options).train(1, LOST_IN)
    assert survivor.snapshots.tensors(LOST_IN) is None
    survivor.pass_boundary(LOST_IN + 1)
    halve_weights(survivor)
    assert survivor.snapshots.tensors(LOST_IN) is None
    assert survivor.snapshots.tensors(LOST_IN + 1).trained.why_copied == live.CHANGED_OUTSIDE


def test_the_trial_finds_a_change_of_one_element_by_a_hook() -> None:
    def make(weights: Any) -> optim.Optimizer:
        optimizer = optim.Adam(weights)
        first = optimizer.param_groups[0]["params"][0]
        optimizer.register_step_post_hook(lambda *_: first.data[0, 1].add_(1))
        return optimizer

    assert_recovers(Rank(make).train(1, LOST_IN), make=make)


def test_a_script_with_an_average_may_swap_it_in_at_any_time() -> None:
    survivor = Rank(after=halve_weights)
    survivor.model.register_buffer("average", torch.zeros(20_000))
    assert "average" in survivor.train(1, LOST_IN).snapshots.tensors(LOST_IN).trained.why_copied


def test_ranks_compare_equal_whether_or_not_they_copy() -> None:
    ranks = Rank(), Rank(before=lambda rank: rank.optimizer.state), Rank(after=halve_moment)
    notes = [rank.train(1, LOST_IN).pass_boundary(LOST_IN + 1) for rank in ranks]
    assert notes[0].sample == notes[1].sample != notes[2].sample
    assert notes[0].checksum == notes[1].checksum != notes[2].checksum


@pytest.mark.parametrize("action", [halve_moment, lambda rank: rank.pass_boundary(LOST_IN + 1)])
def test_a_new_process_never_sees_the_state_that_is_an_update_ahead(action: Action) -> None:
    new = Rank().receive(Rank().train(1, LOST_IN))
    new.pass_boundary(LOST_IN)
    with pytest.raises(Restarted, match="cannot take a survivor's update"):
        action(new)


def test_a_recovery_never_gets_half_an_update(monkeypatch: pytest.MonkeyPatch) -> None:
    survivor, found = Rank().train(1, LOST_IN - 1), []
    recovery = threading.Thread(target=lambda: found.append(survivor.snapshots.tensors(LOST_IN)))

    def within_update() -> None:
        recovery.start()
        recovery.join(0.05)

    monkeypatch.setattr(survivor.optimizer, "_optimizer_step_code", within_update)
    survivor.train(LOST_IN, LOST_IN)
    recovery.join()
    assert found[0].trained.updated is not None


def test_an_update_that_has_failed_is_withheld(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "UPDATE_TIMEOUT_S", 0)
    survivor = Rank(before=lambda rank: rank.optimizer.param_groups[0].pop("eps"))
    with pytest.raises(KeyError):
        survivor.train(1, LOST_IN)
    assert survivor.snapshots.tensors(LOST_IN) is None
