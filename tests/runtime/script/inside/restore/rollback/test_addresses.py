"""A resume writes into the tensors that exist before the loop, on whose addresses a CUDA graph would work."""

from __future__ import annotations

import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

from distroml.runtime.script.inside.elastic.recovery import state as elastic
from distroml.runtime.script.inside.elastic.registry import Registry
from distroml.runtime.script.inside.elastic.state.snapshot import Snapshot
from distroml.runtime.script.inside.fronts.frameworks.shared.gradients import LeftGradients
from distroml.runtime.script.inside.restore.replay.snapshots import snapshot as in_place
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.inventory.objects import ScriptObjects
from distroml.runtime.script.inside.state.variables.carried import Variables
from tests.runtime.script.inside.restore.replay.snapshots.undisturbed import Undisturbed
from tests.runtime.script.inside.restore.rollback.ranks import blobs_of


class Average:
    """Replaces its tensors when it loads, as most such classes do."""

    def __init__(self, model: nn.Module) -> None:
        self.weights = [weight.detach().clone() for weight in model.parameters()]

    def state_dict(self) -> dict[str, Any]:
        return {"weights": self.weights}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.weights = copy.deepcopy(state["weights"])


class OwnFormat(optim.Adam):
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(copy.deepcopy(state_dict))


class Script:
    """Has made one step as a warm-up. Its two groups share a learning rate."""

    def __init__(self, make: Any = optim.Adam) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        groups = [{"params": layer.parameters()} for layer in self.model]
        self.optimizer = make(groups, lr=torch.tensor(0.1))
        self.scheduler = optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.average, self.scaler = Average(self.model), torch.amp.GradScaler("cpu", 4.0)
        self.train()

    def train(self) -> None:
        self.optimizer.zero_grad(set_to_none=False)
        inputs = torch.randn(8, 4)
        self.scaler.scale(self.model(inputs).tanh().sum()).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()
        for mean, weight in zip(self.average.weights, self.model.parameters(), strict=True):
            mean.lerp_(weight.detach(), 0.5)

    def tensors(self) -> list[Tensor | None]:
        weights = [*self.model.parameters()]
        options = [group["lr"] for group in self.optimizer.param_groups]
        options += [
            beta for beta in self.optimizer.param_groups[0]["betas"] if torch.is_tensor(beta)
        ]
        slots = [slot for one in weights for _, slot in sorted(self.optimizer.state[one].items())]
        gradients = [weight.grad for weight in weights]
        return [
            *weights,
            *gradients,
            *self.model.buffers(),
            *options,
            *slots,
            *self.average.weights,
        ]

    def values(self) -> list[Any]:
        return [one if one is None else one.tolist() for one in self.tensors()]


Mode = Callable[[Script], SimpleNamespace]


def from_memory(script: Script) -> SimpleNamespace:
    passed = {"scheduler": script.scheduler, "average": script.average}
    with ThreadPoolExecutor() as thread:  # or the test's own variables would be the script's
        objects = thread.submit(ScriptObjects, passed, None).result()
    state = State(Inventory([script.model], [script.optimizer], {"": objects}))
    return SimpleNamespace(
        save=lambda: blobs_of(state), load=lambda blobs: state.restore(b"outline", blobs.get)
    )


def as_newcomer(script: Script) -> SimpleNamespace:
    variables = Variables(lambda: {"average": script.average})
    own = {"scheduler": script.scheduler, "variables": variables}
    shared = {"gradients": LeftGradients([script.model])}
    state = Inventory([script.model], [script.optimizer], own, shared)
    snapshots = in_place.Snapshots(state, list, 1, Undisturbed())

    def save() -> Any:
        snapshot, note = snapshots.take(1, 1, None, thorough=False)
        return *pickling.loads(pickling.dumps((snapshot, snapshots.tensors(1)))), note

    return SimpleNamespace(save=save, load=lambda saved: snapshots.restore(*saved))


def in_elastic(script: Script) -> SimpleNamespace:
    registry = Registry()
    for name in ("model", "optimizer", "scheduler", "average"):
        registry.add(getattr(script, name), name)
    state = elastic.State(registry, {})

    def save() -> Snapshot:
        return Snapshot(1, state.shared(None), {k: [own] for k, own in state.own().items()}, 1)

    return SimpleNamespace(save=save, load=lambda snapshot: state.restore(snapshot, 0))


def resumed(
    mode: Mode, start: Callable[[], Script], step: Callable[[Any], object] = Script.train
) -> tuple[Any, list[Tensor | None]]:
    """Return a new script that has loaded the state of another, and its tensors from before that."""
    lost = start()
    saver = mode(lost)
    step(lost)
    saved, at_snapshot = saver.save(), lost.values()
    lost.train()
    new = start()
    before = new.tensors()
    mode(new).load(saved)
    assert new.values() == at_snapshot
    new.after_the_next_step = lost.values()
    return new, before


def goes_on_alike(script: Any) -> bool:
    script.train()
    return script.values() == script.after_the_next_step


MODES = pytest.mark.parametrize("mode", [from_memory, as_newcomer, in_elastic])
STARTS = {
    "adam": Script,
    "fused": lambda: Script(lambda groups, lr: optim.AdamW(groups, lr, fused=True)),
    "betas": lambda: Script(
        lambda groups, lr: optim.Adam(groups, lr, (torch.tensor(0.5), torch.tensor(0.9)))
    ),
    "own format": lambda: Script(OwnFormat),
}


@MODES
@pytest.mark.parametrize("start", STARTS)
def test_every_tensor_stays(mode: Mode, start: str) -> None:
    new, before = resumed(mode, STARTS[start])
    assert [*map(id, new.tensors())] == [*map(id, before)]
    assert goes_on_alike(new)


@MODES
def test_gradients_of_a_warm_up_go_if_the_snapshot_has_none(mode: Mode) -> None:
    new, _ = resumed(mode, Script, lambda script: (script.train(), script.model.zero_grad()))
    assert all(weight.grad is None for weight in new.model.parameters())
    assert goes_on_alike(new)


@MODES
def test_a_tensor_that_training_has_replaced_keeps_its_value(mode: Mode) -> None:
    def start() -> Script:
        script: Any = Script()
        script.first = [script.model[0].weight.grad, script.optimizer.param_groups[0]["lr"]]
        script.first.append(script.average.weights[0])
        return script

    def step(script: Script) -> None:
        script.model.zero_grad()
        for group in script.optimizer.param_groups:
            group["lr"] = group["lr"].clone()
        script.average.weights = [mean.clone() for mean in script.average.weights]
        script.train()

    expected = [one.tolist() for one in start().first]
    new, _ = resumed(mode, start, step)
    assert [one.tolist() for one in new.first] == expected
    assert goes_on_alike(new)


@pytest.mark.parametrize("mode", [from_memory, as_newcomer])
def test_buffers_that_began_as_one_tensor_stay_apart(mode: Mode) -> None:
    def start() -> Script:
        script, zeros = Script(), torch.zeros(2)
        script.model.register_buffer("old", zeros)
        script.model.register_buffer("new", zeros)
        return script

    new, _ = resumed(mode, start, lambda script: setattr(script.model, "new", torch.ones(2)))
    assert (new.model.old.tolist(), new.model.new.tolist()) == ([0, 0], [1, 1])


def test_a_slot_that_is_a_gradient_comes_back_as_that_gradient() -> None:
    def step(script: Script) -> None:
        script.optimizer.state[script.model[0].bias]["last"] = script.model[0].bias.grad

    new, _ = resumed(from_memory, Script, step)
    assert new.optimizer.state[new.model[0].bias]["last"] is new.model[0].bias.grad
