"""Where the tensors of a snapshot lie in pinned memory."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.runtime.training.state.values.pinned import pack

SIZES = st.lists(st.integers(0, 2**33), max_size=20)


@pytest.mark.integration
@given(SIZES, SIZES)
def test_tensors_do_not_overlap_and_blocks_stay(before: list[int], sizes: list[int]) -> None:
    former, _ = pack(before, [])
    blocks, places = pack(sizes, former)
    assert blocks[: len(former)] == former
    assert all(size.bit_count() == 1 for size in blocks)
    spans = sorted((block, at, at + size) for (block, at), size in zip(places, sizes, strict=True))
    assert all(end <= blocks[block] for block, _, end in spans)
    assert all(span[0] < other[0] or span[2] <= other[1] for span, other in pairwise(spans))


def test_sizes_just_above_a_power_of_two_waste_little() -> None:
    """Pinned one by one, the matrices of Qwen2.5-7B would take twice their size (pytorch/pytorch#150517)."""
    sizes = [18944 * 3584 * 2] * 84 * 4
    blocks, _ = pack(sizes, [])
    assert sum(blocks) <= 1.05 * sum(sizes)
    assert pack(sizes, blocks)[0] == blocks
