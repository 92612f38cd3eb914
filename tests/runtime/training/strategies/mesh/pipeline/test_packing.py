"""What travels between stages arrives as it was."""

from __future__ import annotations

from collections import OrderedDict, UserDict, defaultdict
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from distroml.errors import DistroMLError
from distroml.runtime.training.state.values.structures import unflatten
from distroml.runtime.training.strategies.mesh.pipeline.packing import (
    Outline,
    Packed,
    pack,
    unpack,
)


@dataclass(frozen=True)
class Sample:
    text: str
    tokens: Any


def sent(value: Any) -> Any:
    outline, data, _ = pack(value)
    read = msgspec.msgpack.decode(msgspec.msgpack.encode(outline), type=Outline)
    return unpack(Packed(read, data), torch.device("cpu"))


def test_containers_keep_their_types() -> None:
    value = [
        Sample("größe", np.arange(3)),
        UserDict(b=torch.tensor([True]), a=None),
        OrderedDict({2: (float("inf"), torch.Size([1]))}),
        defaultdict(list, a=[torch.empty(0, 2)]),
        torch.nn.utils.rnn.pack_sequence([torch.ones(2)]),
    ]
    arrived = sent(value)
    assert repr(arrived) == repr(value)
    assert list(map(type, arrived)) == list(map(type, value))


def test_tensors_keep_strides_identity_and_their_need_of_gradients() -> None:
    turned = torch.rand(2, 3, dtype=torch.bfloat16, requires_grad=True).T
    spread = torch.arange(3).expand(4, 3)
    first, second, again = sent((turned, spread, turned))
    for arrived, original in ((first, turned), (second, spread)):
        assert torch.equal(arrived, original)
        assert arrived.stride() == original.stride()
    assert again is first
    assert first.is_leaf
    assert first.requires_grad


def test_empty_tensors_alone() -> None:
    assert sent(torch.empty(0, 2)).shape == (0, 2)


@pytest.mark.parametrize("value", [object(), PurePath("a"), torch.eye(2).to_sparse()])
def test_what_would_arrive_as_something_else_is_refused(value: Any) -> None:
    with pytest.raises(DistroMLError, match="cannot be sent to another worker"):
        pack({"inputs": value})


def test_no_other_class_than_a_container_is_made() -> None:
    with pytest.raises(DistroMLError, match="not a container"):
        unflatten(["container", "pathlib", "PurePath", []], {})
