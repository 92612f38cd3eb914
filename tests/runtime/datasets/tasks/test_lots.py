"""Work is cut into a bounded number of lots, and each goes to one rank."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.runtime.datasets.tasks.lots import (
    MAX_LOT_BYTES,
    MAX_LOTS,
    assign_lots,
    cut,
    cut_for_reading,
)

SIZES = st.lists(st.integers(0, 10**9), max_size=60)


@settings(max_examples=50)
@given(SIZES, st.integers(256, 10**9))
def test_every_item_is_in_one_lot(sizes: list[int], lot_bytes: int) -> None:
    lots = cut(sizes, lot_bytes)
    assert [item for lot in lots for item in lot] == list(range(len(sizes)))
    assert all(lots)


@settings(max_examples=50)
@given(SIZES, st.integers(1, 9))
def test_every_lot_goes_to_one_rank_and_loads_differ_by_one_lot_at_most(
    sizes: list[int], world_size: int
) -> None:
    shares = [assign_lots(sizes, rank, world_size) for rank in range(world_size)]
    assert sorted(lot for share in shares for lot in share) == list(range(len(sizes)))
    loads = [sum(sizes[lot] + 1 for lot in share) for share in shares]
    assert max(loads) - min(loads) <= max(sizes, default=0) + 1


def test_a_long_registration_is_kept_in_small_lots_but_never_in_too_many() -> None:
    assert max(map(len, cut_for_reading([2**20] * 100_000))) * 2**20 <= MAX_LOT_BYTES
    assert MAX_LOTS // 2 < len(cut_for_reading([2**30] * 100_000)) <= MAX_LOTS
