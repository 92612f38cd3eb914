"""How parameters are cut, and which optimizers allow it."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn, optim

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.strategies.sharding.cutting import (
    ALIGNMENT_ELEMENTS,
    balanced,
    split_rows,
)
from distroml.runtime.training.strategies.sharding.optimizers.kinds import needing_whole
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from tests.runtime.training.strategies.sharding.wide_kinds import ByLayer, ByModel, Noisy, Signs


@settings(deadline=None, derandomize=True)
@given(st.lists(st.integers(0, 70), max_size=3), st.integers(1, 9))
def test_parts_cover_a_tensor_once_and_begin_at_full_vectors(shape: list[int], count: int) -> None:
    covered, regions = torch.zeros(shape), split_rows(Region.whole(shape), count)
    for region in regions:
        assert covered[region.index].add_(1).storage_offset() % ALIGNMENT_ELEMENTS == 0
    assert len(regions) <= count
    assert covered.eq(1).all()


@pytest.mark.parametrize("pieces", [2, 3, 8, 64])
def test_pieces_are_even_although_one_table_is_most_of_the_model(pieces: int) -> None:
    with torch.device("meta"):
        model = nn.Sequential(nn.Embedding(50_257, 384), nn.TransformerEncoderLayer(384, 6))
    cut = balanced(dict(model.named_parameters()), pieces).values()
    sizes = [sum(one[piece].numel for one in cut if piece in one) for piece in range(pieces)]
    assert max(sizes) < 1.1 * min(sizes)


def test_a_transposed_parameter_stays_whole() -> None:
    assert len(balanced({"w": torch.empty(512, 512).T}, 4)["w"]) == 1


@pytest.mark.parametrize(
    ("make", "whole"), [(Signs, False), (ByLayer, True), (optim.Adafactor, True)]
)
@pytest.mark.usefixtures("first_arithmetic")
def test_a_trial_shows_what_an_optimizer_needs_and_leaves_it_alone(make: Any, whole: bool) -> None:
    named = dict(nn.Linear(2, 2).named_parameters())
    optimizer = make(named.values())
    optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)
    before = optimizer.state_dict()
    assert needing_whole({"": optimizer}, named) == (set(named) if whole else set())
    assert optimizer.state_dict() == before


class ClipsRarely(optim.SGD):
    def step(self, closure: Any = None) -> None:
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1000.0)
        super().step()


@pytest.mark.parametrize("make", [ByModel, Noisy, ClipsRarely])
@pytest.mark.usefixtures("first_arithmetic")
def test_an_update_that_a_buddy_could_not_repeat_is_refused(make: Any) -> None:
    with pytest.raises(DistroMLError, match="depends on the others, or on random numbers"):
        needing_whole({"": make(nn.Linear(2, 2).parameters())}, {})


def test_a_cut_that_the_optimizer_cannot_work_on_is_refused() -> None:
    model = nn.Linear(256, 256)
    cut = balanced(dict(model.named_parameters()), 2)
    with pytest.raises(
        DistroMLError, match="Adafactor needs whole parameters, and 'weight' is split"
    ):
        Pieces(model, {"": optim.Adafactor(model.parameters())}, cut, torch.device("cpu"))
