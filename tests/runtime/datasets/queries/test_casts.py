"""Casts of single values and of arrays."""

from __future__ import annotations

import itertools
import math
from typing import Any

import numpy as np
import pytest

from distroml.runtime.datasets.queries.casts import Lossy, caster
from distroml.runtime.datasets.schema.value_types import NUMBERS


@pytest.mark.parametrize(
    ("value", "target", "expected"),
    [
        (" 007 ", "int8", 7),
        ("18446744073709551615.0", "uint64", 2**64 - 1),
        (3.0, "int16", 3),
        (0.1, "float32", float(np.float32(0.1))),
        ("-inf", "float16", -math.inf),
        (True, "float64", 1.0),
        ("TRUE", "bool", True),
        (0, "bool", False),
        (False, "string", "false"),
        ("é".encode(), "string", "é"),
        ([[1, None], ["2"]], "float32", [[1.0, None], [2.0]]),
        (np.array([1, 2]), "string", ["1", "2"]),
    ],
)
def test_a_value_is_kept(value: Any, target: str, expected: Any) -> None:
    assert repr(caster(target)(value)) == repr(expected)


@pytest.mark.parametrize(
    ("value", "target"),
    [
        (128, "int8"),
        (-1, "uint64"),
        (1.5, "int64"),
        (math.nan, "int64"),
        ("1.0000000000000000001", "int64"),
        (2**24 + 1, "float32"),
        ("9007199254740993", "float64"),
        (10**400, "float64"),
        (1e39, "float32"),
        (1e5, "float16"),
        ("1e999", "float64"),
        ("", "float32"),
        ("1_000", "int64"),
        ("n/a", "float32"),
        (2, "bool"),
        ("no", "bool"),
        (b"\xff", "string"),
        ({"a": 1}, "string"),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_a_value_that_would_change_is_refused(value: Any, target: str) -> None:
    with pytest.raises(Lossy, match=f"cannot be cast to {target}"):
        caster(target)(value)


def test_an_array_is_cast_as_its_values_are() -> None:
    edges = [
        sign * 2**bits + step
        for bits in (0, 7, 8, 11, 15, 16, 24, 31, 32, 53, 63, 64)
        for sign in (1, -1)
        for step in (-1, 0, 1)
    ]

    def outcome(value: Any, target: str) -> str:
        try:
            return repr(np.asarray(caster(target)(value), target).tolist())
        except Lossy:
            return "refused"

    for source, edge in itertools.product(
        NUMBERS, [*edges, 0.5, 1e300, math.inf, -math.inf, math.nan]
    ):
        if outcome(edge, source) != "refused":
            array = np.array([caster(source)(edge)], source)
            for target in NUMBERS:
                assert outcome(array, target) == outcome(array.tolist(), target), (array, target)
