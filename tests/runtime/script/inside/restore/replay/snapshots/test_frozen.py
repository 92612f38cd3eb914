"""Which frozen parameters count as changed. Ranks with equal weights must agree on that, or their snapshots would differ."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from distroml.runtime.script.inside.restore.replay.snapshots.frozen import Frozen


def move(weight: Tensor) -> None:
    weight.data = weight.clone()


def load_again(weight: Tensor) -> None:
    weight.copy_(weight.clone())


def swap_neighbors(weight: Tensor) -> None:
    weight[[2, 4]] = weight[[4, 2]]


def change_the_last(weight: Tensor) -> None:
    weight[-1] = 0


def reshape(weight: Tensor) -> None:
    weight.data = weight.clone().view(1, -1)


@pytest.fixture
def weights() -> dict[str, Tensor]:
    sizes = {"weight": 10_001, "bias": 1, "empty": 0}
    return {
        name: nn.Parameter(torch.arange(float(size)), requires_grad=False)
        for name, size in sizes.items()
    }


@pytest.mark.parametrize("touch", [move, load_again])
def test_equal_values_are_no_change_and_stay_watched(
    weights: dict[str, Tensor], touch: Callable[[Tensor], None]
) -> None:
    frozen = Frozen(weights)
    for one in weights.values():
        touch(one)
    assert frozen.changed(weights) == set()
    weights["weight"].data.mul_(2)
    assert frozen.changed(weights) == {"weight"}


@pytest.mark.parametrize(
    "change", [swap_neighbors, change_the_last, reshape, Tensor.requires_grad_]
)
def test_a_change_that_no_sample_shows_is_noticed(
    weights: dict[str, Tensor], change: Callable[[Tensor], object]
) -> None:
    frozen = Frozen(weights)
    change(weights["weight"])
    move(weights["bias"])
    assert frozen.changed(weights) == {"weight"}
    assert frozen.changed(weights) == {"weight"}
