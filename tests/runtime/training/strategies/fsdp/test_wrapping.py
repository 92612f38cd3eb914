"""Which modules are gathered as units under ``fsdp``."""

from __future__ import annotations

import pytest
from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.builtin.models import Transformer
from distroml.runtime.training.strategies.fsdp.wrapping import default_units, parameters_by_unit


def test_blocks_are_units_and_tied_weights_stay_with_the_model() -> None:
    model = Transformer(11, 4, 3, 2, 8, 0.0)
    found = parameters_by_unit(model, default_units(model))
    assert list(found) == [model, model.positions, *model.blocks]
    assert set(found[model]) == {model.tokens.weight, *model.norm.parameters()}


def test_a_member_that_is_most_of_the_model_is_taken_apart() -> None:
    body, head = nn.Sequential(*(nn.Linear(8, 8) for _ in range(3))), nn.Linear(8, 2)
    assert default_units(nn.Sequential(body, head)) == [*body, head]


def test_the_innermost_unit_has_a_parameter() -> None:
    block = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    found = parameters_by_unit(nn.Sequential(block), [block, block[0]])
    assert set(found[block]) == set(block[1].parameters())


def test_what_cannot_be_a_unit_is_named() -> None:
    model = Transformer(11, 4, 1, 2, 8, 0.0)
    with pytest.raises(DistroMLError, match="'blocks', which has no forward"):
        parameters_by_unit(model, [model.blocks])
    with pytest.raises(DistroMLError, match="The Linear that it returned is not one"):
        parameters_by_unit(model, [nn.Linear(1, 1)])
