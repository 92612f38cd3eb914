"""Regions against counting each element."""

from __future__ import annotations

from math import prod

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.runtime.checkpoint.format.regions import Region, check_cover

SHAPES = st.lists(st.integers(1, 4), max_size=3).map(tuple)


@st.composite
def regions(draw: st.DrawFn, shape: tuple[int, ...]) -> Region:
    sizes = tuple(draw(st.integers(1, length)) for length in shape)
    return Region(shape, draw(offsets(shape, sizes)), sizes)


def offsets(shape: tuple[int, ...], sizes: tuple[int, ...]) -> st.SearchStrategy[tuple[int, ...]]:
    return st.tuples(
        *(st.integers(0, most - size) for most, size in zip(shape, sizes, strict=True))
    )


def elements(region: Region) -> list[int]:
    return np.arange(prod(region.shape)).reshape(region.shape)[region.index].flatten().tolist()


@given(SHAPES.flatmap(regions))
def test_runs_are_its_elements_in_order(region: Region) -> None:
    assert [begin + at for begin, length in region.runs() for at in range(length)] == elements(
        region
    )


@given(SHAPES, st.data())
def test_an_intersection_is_found_within_either(
    shape: tuple[int, ...], data: st.DataObject
) -> None:
    one, other = data.draw(regions(shape)), data.draw(regions(shape))
    shared = one.intersection(other)
    assert elements(shared) == sorted({*elements(one)} & {*elements(other)})
    assert [elements(one)[at] for at in elements(shared.within(one))] == elements(shared)


@given(SHAPES.filter(len), st.data())
def test_a_cover_has_each_element_once(shape: tuple[int, ...], data: st.DataObject) -> None:
    parts = [Region.whole(shape)]
    for dimension in data.draw(st.lists(st.integers(0, len(shape) - 1), max_size=5)):
        cut = parts.pop(data.draw(st.integers(0, len(parts) - 1)))
        parts += [cut.chunk(number, 2, dimension) for number in range(2)]
    check_cover("w", parts)
    parts[0] = Region(shape, data.draw(offsets(shape, parts[0].sizes)), parts[0].sizes)
    if len({element for part in parts for element in elements(part)}) < prod(shape):
        with pytest.raises(ValueError, match="regions of tensor 'w' overlap"):
            check_cover("w", parts)


@pytest.mark.parametrize(
    ("parts", "error"),
    [
        ([Region((4,), (0,), (3,))], "is missing 1 of its 4 elements"),
        ([Region.whole((4,))] * 2, "overlap"),
        ([Region.whole(())] * 2, "overlap"),
        ([Region((4,), (-1,), (4,))], "lies outside"),
        ([Region((4,), (0, 0), (4,))], "lies outside"),
        ([Region((4,), (0,), (2,)), Region((5,), (2,), (2,))], "disagree about its shape"),
        ([Region.whole((2,) * 40), Region((2,) * 40, (0,) * 40, (1,) * 40)], "along 40 dimensions"),
    ],
)
def test_what_is_no_cover_is_named(parts: list[Region], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        check_cover("w", parts)
