"""What counts as the data of an item."""

import dataclasses
import time
from collections import UserDict
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from distroml.runtime.script.inside.state.loaders.parts import MAX_PARTS, parts_of

DATA = torch.ones(2)


@dataclasses.dataclass
class Sample:
    pixels: torch.Tensor
    loaded_at: float


class Padded:
    def __init__(self):
        self.mask = DATA

    def to(self, device):
        return self


@pytest.mark.parametrize(
    ("item", "paths"),
    [
        ((3, [DATA, np.ones(2)], time.time(), "a uuid", object()), ["[1][0]", "[1][1]"]),
        (UserDict(ids=[[1, 2]], texts=("a", "b"), span=(0.1, 0.2)), ["['ids'][0]", "['texts']"]),
        ([Sample(DATA, time.time()), Padded()], ["[0].pixels", "[1].mask"]),
        ((DATA, SimpleNamespace(loss=DATA), torch.nn.ReLU()), ["[0]"]),
        ((0, "a line"), ["[1]"]),
        ((torch.ones(1, device="meta"), DATA.to_sparse(), np.array([object()])), []),
        (7, []),
    ],
)
def test_what_differs_by_nature_is_left_out(item, paths):
    assert [*parts_of(item)] == paths


def test_the_work_for_any_item_is_bounded():
    endless = []
    endless += [endless] * 100
    assert not parts_of(endless)
    assert len(parts_of([DATA] * 1000)) == MAX_PARTS
