from __future__ import annotations

import math
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
import torch

from distroml.errors import DistroMLError
from distroml.runtime.control.messages import MAX_METRIC_NAME_CHARS
from distroml.runtime.training.communication.metrics import as_metrics, first_of


@pytest.mark.parametrize(
    "value",
    [
        np.float64(0.5),
        np.float32(0.5),
        np.array([[0.5]]),
        torch.tensor(0.5),
        torch.ones(1, 1) / 2,
        torch.tensor([0.5], dtype=torch.bfloat16, requires_grad=True),
        Fraction(1, 2),
        Decimal("0.5"),
        0.5,
    ],
    ids=repr,
)
def test_any_kind_of_number_is_a_metric(value: Any) -> None:
    metrics = as_metrics({"score": value, "count": 3}, "evaluate")
    assert metrics == {"score": 0.5, "count": 3.0}
    assert {type(one) for one in metrics.values()} == {float}


@pytest.mark.filterwarnings("error")
def test_a_tensor_with_a_gradient_is_taken_without_a_word() -> None:
    assert as_metrics({"loss": torch.ones(1, requires_grad=True)}, "train_step") == {"loss": 1.0}


def test_nan_infinity_and_booleans_are_valid_metrics() -> None:
    given = {"a": math.nan, "b": torch.tensor(math.inf), "c": np.float32("-inf"), "d": True}
    assert repr(as_metrics(given, "evaluate")) == "{'a': nan, 'b': inf, 'c': -inf, 'd': 1.0}"


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError("no")


@pytest.mark.parametrize(
    "value",
    ["good", "0.5", np.array("0.5"), None, torch.ones(2), np.ones(0), [1.0], 10**400, 1j, b"1"],
    ids=repr,
)
def test_what_is_no_number_is_named(value: Any) -> None:
    with pytest.raises(DistroMLError, match=r"evaluate gave 'grade' = .*; a metric is one number"):
        as_metrics({"score": 0.5, "grade": value}, "evaluate")


def test_names_are_strings() -> None:
    with pytest.raises(DistroMLError, match="evaluate gave a metric the name 7"):
        as_metrics({7: 0.5}, "evaluate")
    (name,) = as_metrics({"x" * 1000: 0.5}, "evaluate")
    assert len(name) == MAX_METRIC_NAME_CHARS
    assert as_metrics({"loss \udc80": 0.5}, "evaluate") == {"loss ?": 0.5}


def test_what_cannot_be_shown_is_named_by_its_type() -> None:
    with pytest.raises(DistroMLError, match="evaluate gave 'x' = a Unprintable; a metric is one"):
        as_metrics({"x": Unprintable()}, "evaluate")


def test_nothing_is_no_metric_and_other_things_are_refused() -> None:
    assert as_metrics(None, "evaluate") == {}
    with pytest.raises(DistroMLError, match="evaluate must return a dict of metrics, not a float"):
        as_metrics(0.5, "evaluate")


def test_of_too_many_the_first_in_name_order_are_kept() -> None:
    metrics = {f"m{number}": 0.0 for number in reversed(range(9))}
    assert list(first_of(metrics, 3)) == ["m0", "m1", "m2"]
    assert first_of(metrics, 9) == metrics
