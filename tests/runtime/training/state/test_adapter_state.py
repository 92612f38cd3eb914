"""What an adapter keeps beside ``TrainState`` is on a worker that joins later what it is on the others."""

from __future__ import annotations

import copy
from typing import Any

import msgspec
import pytest
import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler as schedulers
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from distroml.runtime.training.state import adapter_state, serialization
from distroml.runtime.training.state.adapter_state import Carried
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from tests.runtime.training.state.test_serialization import by_checkpoint, by_transfer


class Metric(nn.Module):
    """Keeps its sum to itself until it is told otherwise, as those of torchmetrics do."""

    def __init__(self) -> None:
        super().__init__()
        self.total, self.kept = torch.zeros(()), False

    def persistent(self, mode: bool = False) -> None:
        self.kept = mode

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, _: bool) -> None:
        if self.kept:
            destination[prefix + "total"] = self.total

    def _load_from_state_dict(self, state: dict[str, Any], prefix: str, *_: Any) -> None:
        self.total = state.pop(prefix + "total", self.total)


class Adapter:
    """As people write them: a generator in the state, and everything else as attributes."""

    def __init__(self) -> None:
        torch.manual_seed(1)
        self.model = nn.Linear(4, 4)
        self.inner = nn.ModuleList([self.model])
        self.teacher = nn.Linear(4, 4).requires_grad_(False)
        self.discriminator = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.optimizers = {"d": torch.optim.Adam(self.discriminator.parameters())}
        self.warm = schedulers.StepLR(self.optimizers["d"], 2)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=2)
        self.ema = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        self.metric = Metric()
        self.data = torch.utils.data.TensorDataset(torch.zeros(1))
        self.state = TrainState(
            self.model, torch.optim.SGD(self.model.parameters(), lr=0.1), module=self.model
        )
        self.carried = Carried(self)
        self.carried.watch()

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if "carried" in vars(self):
            self.carried.assigned(name, value)

    def step(self) -> None:
        torch.manual_seed(self.state.step)
        optimizers = (self.state.optimizer, *self.optimizers.values())
        for optimizer in optimizers:
            optimizer.zero_grad()
        made = self.model(torch.randn(3, 4)) + self.teacher(torch.ones(4))
        loss = self.discriminator(made).square().sum() + self.ema(torch.ones(4)).sum()
        self.scaler.scale(loss).backward()
        for optimizer in optimizers:
            self.scaler.step(optimizer)
        self.scaler.update()
        self.warm.step()
        self.ema.update_parameters(self.model)
        self.metric.total = self.metric.total + loss.detach()
        self.state.step += 1

    def dump(self) -> StateBlob:
        return serialization.dump(self.state, self.carried)

    def bits(self) -> dict[str, Any]:
        blob = self.dump()
        return {name: one.tolist() for name, one in blob.tensors.items()} | {
            "": msgspec.json.encode(blob.values, order="sorted")
        }


@pytest.mark.parametrize("way", [by_checkpoint, by_transfer])
def test_attributes_with_a_state_come_back(way: Any) -> None:
    adapter, joins = Adapter(), Adapter()
    for _ in range(3):
        adapter.step()
    serialization.load(joins.state, way(adapter.dump()), joins.carried)
    joins.state.step = 3
    assert joins.scaler.get_scale() == adapter.scaler.get_scale() == 16.0
    for one in (adapter, joins):
        one.step()
    assert joins.bits() == adapter.bits()


def test_only_what_steps_change_is_saved_and_nothing_twice() -> None:
    adapter = Adapter()
    assert set(adapter.dump().values["carried"]) == {"optimizers/d", "warm", "scaler", "metric"}
    adapter.step()
    saved = adapter.dump().values["carried"]
    assert set(saved) == {"discriminator", "optimizers/d", "warm", "scaler", "ema", "metric"}
    adapter.teacher.weight.data += 1
    assert "teacher" in adapter.dump().values["carried"]
    adapter.teacher.weight.data -= 1
    assert "teacher" in adapter.dump().values["carried"]  # other ranks may have it as it was


def test_a_step_that_is_repeated_may_use_the_scaler_again() -> None:
    """The first attempt was interrupted between the optimizer's step and the scaler's update."""
    adapter = Adapter()
    adapter.step()
    before = by_transfer(adapter.dump())
    adapter.scaler.scale(adapter.model(torch.ones(4)).sum()).backward()
    adapter.scaler.step(adapter.state.optimizer)
    serialization.load(adapter.state, before, adapter.carried)
    adapter.step()


def test_a_train_step_may_call_a_function_instead_of_a_module() -> None:
    adapter = Adapter()
    adapter.state.module = lambda inputs: adapter.model(inputs)  # type: ignore[assignment]
    assert set(adapter.dump().values["carried"]) == {"optimizers/d", "warm", "scaler", "metric"}


def test_what_cannot_be_saved_is_told_once_and_left_out(capfd: pytest.CaptureFixture[str]) -> None:
    class Secretive(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("mask", torch.eye(2).to_sparse())

    adapter_state._log_once.cache_clear()
    adapter = Adapter()
    adapter.secretive = Secretive()  # type: ignore[attr-defined]
    adapter.hooks = Hooks()  # type: ignore[attr-defined]
    for _ in range(2):
        assert not {"secretive", "hooks"} & adapter.dump().values["carried"].keys()
    told = capfd.readouterr().out.splitlines()
    assert len(told) == 2
    assert "self.secretive is not saved with the training state: 'mask" in told[0]
    assert "is a sparse tensor" in told[0]
    assert "self.hooks is not saved with the training state: 'call' is a builtin" in told[1]


def test_an_attribute_that_is_made_too_late_is_told_of(capfd: pytest.CaptureFixture[str]) -> None:
    adapter_state._log_once.cache_clear()
    adapter, joins = Adapter(), Adapter()
    adapter.late = nn.Linear(2, 2)  # type: ignore[attr-defined]
    serialization.load(joins.state, by_checkpoint(adapter.dump()), joins.carried)
    assert "self.late was saved with the training state but is missing" in capfd.readouterr().out


class Averaging(Adapter):
    """Makes its average when it first needs one, and a copy of the best model whenever there is a better one."""

    average: AveragedModel | None = None
    best: nn.Module | None = None

    def step(self) -> None:
        super().step()
        if self.state.step < 2:
            return
        if self.average is None:
            self.average = AveragedModel(self.model)
        self.average.update_parameters(self.model)
        if self.state.step in (3, 5):
            self.best = copy.deepcopy(self.model)


@pytest.mark.parametrize("way", [by_checkpoint, by_transfer])
def test_what_is_made_when_first_needed_goes_on_from_what_was_saved(way: Any) -> None:
    adapter, joins, joins_later = Averaging(), Averaging(), Averaging()
    for _ in range(4):
        adapter.step()
    serialization.load(joins.state, way(adapter.dump()), joins.carried)
    assert joins.average is None
    # The rank that sends the state has none itself.
    serialization.load(joins_later.state, way(joins.dump()), joins_later.carried)
    joins.state.step = joins_later.state.step = 4
    for one in (adapter, joins, joins_later):
        one.step()
    assert int(adapter.average.n_averaged) == 4  # type: ignore[union-attr]
    assert joins.bits().keys() >= {"values/carried/average/module.weight"}
    for one in (joins, joins_later):
        for made in ("average", "best"):
            wanted, found = (getattr(of, made).state_dict() for of in (adapter, one))
            assert all(torch.equal(wanted[name], found[name]) for name in wanted)


def test_a_state_that_waits_in_vain_is_told_of(capfd: pytest.CaptureFixture[str]) -> None:
    adapter_state._log_once.cache_clear()
    adapter, joins = Averaging(), Adapter()
    for _ in range(2):
        adapter.step()
    serialization.load(joins.state, by_transfer(adapter.dump()), joins.carried)
    joins.dump()
    assert "self.average" not in capfd.readouterr().out
    joins.state.step += adapter_state.WARN_AFTER_STEPS
    joins.dump()
    assert "self.average was saved with the training state but is" in capfd.readouterr().out


class Hooks:
    def state_dict(self) -> dict[str, Any]:
        return {"call": print, "seen": torch.zeros(1)}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        raise AssertionError
