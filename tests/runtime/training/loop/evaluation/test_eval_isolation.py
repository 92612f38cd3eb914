"""What the user set stays as it is: the mode of each module, and all that an evaluation could leave changed."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler, swa_utils

from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec
from tests.runtime.worker.loops import SAMPLES, Plain, Step, ranks_of, same_weights, train


def normalised() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 1))


class Frozen(Plain):
    """A layer in eval mode, and an evaluation that follows the textbook."""

    def build_model(self, spec: JobSpec) -> nn.Module:
        model = normalised()
        model[1].eval().requires_grad_(False)
        return model

    def build_holdout(self, spec: JobSpec) -> Any:
        return [(torch.ones(4), torch.ones(1))] * 3

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        found = super().evaluate(state, dist)
        assert state.model.training
        assert not state.model[1].training  # type: ignore[index]
        state.model.eval()
        return found


@pytest.mark.integration
@pytest.mark.parametrize("count", [1, 2])
def test_a_frozen_layer_stays_frozen(count: int) -> None:
    for rank in ranks_of(Frozen, count):
        before = rank.weights()
        train([rank])
        after, model = rank.weights(), rank.run.state.model
        assert torch.equal(before["1.running_mean"], after["1.running_mean"])
        assert not torch.equal(before["0.weight"], after["0.weight"])
        assert [name for name, one in model.named_modules() if not one.training] == ["1"]


def test_a_model_that_comes_in_eval_mode_is_put_into_training_mode_as_a_whole() -> None:
    class Pretrained(Plain):
        def build_model(self, spec: JobSpec) -> nn.Module:
            return normalised().eval()

    (rank,) = ranks_of(Pretrained)
    assert all(module.training for module in rank.run.state.model.modules())


class Backbone(nn.Linear):
    """As Hugging Face's models: it comes in eval mode."""

    @classmethod
    def from_pretrained(cls) -> nn.Module:
        return cls(4, 8).eval()


@pytest.mark.parametrize("frozen", [True, False])
def test_a_pretrained_part_is_trained_unless_it_is_frozen(frozen: bool) -> None:
    class FineTunes(Plain):
        def build_model(self, spec: JobSpec) -> nn.Module:
            backbone = Backbone.from_pretrained().requires_grad_(not frozen)
            return nn.Sequential(backbone, nn.Linear(8, 1))

    (rank,) = ranks_of(FineTunes)
    assert rank.run.state.model[0].training is not frozen  # type: ignore[index]


class FreezesLater(Plain):
    """A layer is frozen during the run, and the root with it, as long as a step lasts."""

    def build_model(self, spec: JobSpec) -> nn.Module:
        return normalised()[:2]

    def loss(self, outputs: Tensor, batch: Any) -> Tensor:
        return outputs.square().mean()

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        if dist.step == 3:
            state.model[1].eval()  # type: ignore[index]
        return super().train_step(state, batch, dist)


def test_new_worker_freezes_layers_that_were_frozen_during_training() -> None:
    (whole,), (first,), (second,) = (ranks_of(FreezesLater) for _ in range(3))
    train([whole])
    train([first], 6)
    first.copy_to(second)
    train([second])
    same_weights(whole, second)


class Raises(Frozen):
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        state.model.eval()
        state.values["evaluations"] = state.values.get("evaluations", 0) + 1
        assert state.scheduler is not None
        state.scheduler.step()
        dist.group.check()
        raise OSError("the disk with the images is gone")

    def build_scheduler(self, spec: JobSpec, optimizer: torch.optim.Optimizer) -> Any:
        return lr_scheduler.ExponentialLR(optimizer, 0.5)


def test_an_evaluation_that_will_be_repeated_leaves_nothing_behind() -> None:
    (rank,) = ranks_of(Raises)
    with pytest.raises(OSError, match="the disk"):
        train([rank])
    state = rank.run.state
    assert state.values == {}
    assert state.optimizer.param_groups[0]["lr"] == 0.1
    assert state.scheduler is not None
    assert state.scheduler.last_epoch == 0
    assert state.model.training


def _keep_a_mask(state: TrainState) -> None:
    with torch.inference_mode():
        state.model.mask = torch.ones(3)  # type: ignore[assignment]


CARELESS: dict[str, tuple[Callable[[TrainState], object], Callable[[TrainState], object]]] = {
    "gradients are off": (
        lambda state: torch.set_grad_enabled(False),
        lambda state: torch.is_grad_enabled(),
    ),
    "another type": (
        lambda state: torch.set_default_dtype(torch.float64),
        lambda state: torch.get_default_dtype(),
    ),
    "other threads": (
        lambda state: torch.set_num_threads(torch.get_num_threads() + 1),
        lambda state: torch.get_num_threads(),
    ),
    "autocast": (
        lambda state: torch.set_autocast_enabled("cpu", True),
        lambda state: torch.is_autocast_enabled("cpu"),
    ),
    "statistics moved": (
        lambda state: state.model(torch.ones(8, 4)),
        lambda state: [one.tolist() for one in state.model.buffers()],
    ),
    "a mask made for inference": (
        _keep_a_mask,
        lambda state: getattr(state.model, "mask", torch.ones(1)).is_inference(),
    ),
}


@pytest.mark.parametrize("what", CARELESS)
def test_a_careless_evaluation_changes_nothing(what: str) -> None:
    do, look = CARELESS[what]
    seen: list[object] = []

    class Careless(Plain):
        def build_model(self, spec: JobSpec) -> nn.Module:
            return normalised()

        def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
            seen.append(look(state))
            do(state)
            return {}

    (rank,) = ranks_of(Careless)
    try:
        train([rank], 1)
        assert [look(rank.run.state)] == seen
    finally:
        torch.set_default_dtype(torch.float32)
        torch.set_autocast_enabled("cpu", False)
        torch.set_grad_enabled(True)


class Accumulates(Plain):
    """Moves after every third step, so gradients wait while it evaluates."""

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        dist.backward(self.loss(state.module(batch[0]), batch))
        if dist.step % 3 == 2:
            state.optimizer.step()
            state.optimizer.zero_grad()
        return state, {}


class UsesBackward(Accumulates):
    """For its own ends, such as saliency maps."""

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        state.model(torch.ones(2, 4)).sum().backward()
        return {}


class ClearsGradients(Accumulates):
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        state.model.zero_grad()
        return {}


@pytest.mark.integration
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("adapter", [UsesBackward, ClearsGradients])
def test_gradients_that_wait_for_the_optimizer_outlast_an_evaluation(
    adapter: type[Plain], count: int
) -> None:
    ranks, expected = (
        ranks_of(one, count, evaluate_every_n_steps=1) for one in (adapter, Accumulates)
    )
    for some in (ranks, expected):
        train(some)
    same_weights(ranks[0], expected[0])


def test_a_train_step_may_call_a_function_instead_of_a_module() -> None:
    class CallsAFunction(Frozen):
        def new_state(self) -> TrainState:
            state = super().new_state()
            model = state.model
            state.module = lambda inputs: model(inputs)  # type: ignore[assignment]
            return state

    (rank,) = ranks_of(CallsAFunction)
    train([rank])
    assert rank.run.evaluated == 10


def test_statistics_that_an_evaluation_makes_anew_are_kept() -> None:
    """As people do for averaged weights, at the end of each epoch."""

    class Averages(Plain):
        def build_model(self, spec: JobSpec) -> nn.Module:
            model = normalised()
            model.add_module("average", copy.deepcopy(model))
            model.average.requires_grad_(False)
            return model

        def forward(self, module: Any, batch: Any) -> Tensor:
            output: Tensor = module[:4](batch[0])
            return output

        def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
            for part in (state.model.average, state.model[:4]):  # type: ignore[index]
                swa_utils.update_bn([torch.full((8, 4), 3.0)], part)
            return {}

    (rank,) = ranks_of(Averages)
    train([rank], 5)
    for name in ("1", "average.1"):
        assert rank.weights()[f"{name}.num_batches_tracked"] == 1
        assert rank.weights()[f"{name}.running_mean"].abs().sum() > 1


def test_the_default_evaluation_makes_nothing_that_cannot_be_trained_with() -> None:
    class Masks(nn.Module):
        """Keeps a mask that is as long as the longest batch so far."""

        def __init__(self) -> None:
            super().__init__()
            self.linear = nn.Linear(4, 1)
            self.masks = [torch.ones(1, 1)]

        def forward(self, inputs: Tensor) -> Tensor:
            if len(inputs) > len(self.masks[0]):
                self.masks[0] = torch.ones(len(inputs), 1)
            outputs: Tensor = self.linear(inputs)
            return outputs * self.masks[0][: len(inputs)]

    class Caches(Plain):
        def build_model(self, spec: JobSpec) -> nn.Module:
            return Masks()

        def build_holdout(self, spec: JobSpec) -> Any:
            return [(torch.ones(4), torch.ones(1))] * (SAMPLES + 1)

    train(ranks_of(Caches))


def test_an_older_checkpoint_says_nothing_of_modes_so_those_of_build_model_hold() -> None:
    (rank,), (other,) = ranks_of(Frozen), ranks_of(Frozen)
    blob = copy.deepcopy(rank.run.blob(rank.adapter))
    del blob.values["distroml"]
    other.run.take(other.adapter, blob, 0)
    assert not other.run.state.model[1].training  # type: ignore[index]
