"""Layers become stages of about equal size, or the error says why not."""

from __future__ import annotations

from itertools import combinations, pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.strategies.mesh.pipeline.stages import boundaries, stages_of


@given(st.lists(st.integers(0, 20), min_size=4, max_size=8), st.integers(1, 4))
def test_no_other_cut_has_a_smaller_largest_stage(sizes: list[int], count: int) -> None:
    def largest(edges: list[int]) -> int:
        return max(sum(sizes[begin:end]) for begin, end in pairwise(edges))

    cuts = [[0, *inner, len(sizes)] for inner in combinations(range(1, len(sizes)), count - 1)]
    found = boundaries(sizes, count)
    assert found in cuts
    assert largest(found) == min(map(largest, cuts))


def test_a_sequential_with_a_forward_of_its_own_is_not_cut_by_default() -> None:
    class Residual(nn.Sequential):
        def forward(self, inputs: Any) -> Any:
            return inputs + super().forward(inputs)

    with pytest.raises(DistroMLError, match="Define pipeline_layers"):
        stages_of(FrameworkAdapter(), Residual(nn.Linear(2, 2), nn.Linear(2, 2)), 2)


@pytest.mark.parametrize(
    ("more", "error"),
    [
        ([], "2 stages and the model only 1"),
        ([abs], "Layer 1 .* must be an nn.Module"),
        ([nn.Linear(2, 2)], "'weight' that is not the model's"),
    ],
)
def test_layers_that_do_not_fit(more: list[Any], error: str) -> None:
    class Adapter(FrameworkAdapter):
        def pipeline_layers(self, model: nn.Module) -> list[Any]:
            return [*model.children(), *more]

    with pytest.raises(DistroMLError, match=error):
        stages_of(Adapter(), nn.Sequential(nn.Linear(2, 2)), 2)


def test_a_layer_that_was_forgotten() -> None:
    class Adapter(FrameworkAdapter):
        def pipeline_layers(self, model: nn.Module) -> list[nn.Module]:
            return list(model.children())[:2]

    with pytest.raises(DistroMLError, match=r"No layer .* has the parameter '2.weight'"):
        stages_of(Adapter(), nn.Sequential(*(nn.Linear(2, 2) for _ in range(3))), 2)


@pytest.mark.parametrize("stages", [1, 2])
def test_extra_state_is_refused_with_slices_as_with_stages(stages: int) -> None:
    class Counting(nn.Identity):
        def get_extra_state(self) -> int:
            return 0

    with pytest.raises(DistroMLError, match="'1' has get_extra_state"):
        stages_of(FrameworkAdapter(), nn.Sequential(nn.Linear(2, 2), Counting()), stages)


def test_a_layer_that_does_not_take_the_arguments_of_the_model() -> None:
    first, _ = stages_of(FrameworkAdapter(), nn.Sequential(nn.Embedding(2, 2), nn.Linear(2, 2)), 2)
    with pytest.raises(DistroMLError, match=r"Embedding of pipeline_layers .*'input_ids'"):
        first.forward(input_ids=None)
