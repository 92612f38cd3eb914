from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.model.reports import DataCursor
from distroml.runtime.datasets.order import epochs
from distroml.runtime.datasets.order.epochs import EpochEnds


@given(lengths=st.lists(st.integers(1, 5), max_size=12), further=st.integers(0, 4))
def test_each_step_is_in_the_epoch_that_had_not_ended_before_it(
    lengths: list[int], further: int
) -> None:
    ends, expected = EpochEnds(), []
    for epoch, length in enumerate(lengths):
        expected += [DataCursor(epoch, batch) for batch in range(length)]
        ends = ends.add(len(expected))
    expected += [DataCursor(len(lengths), batch) for batch in range(further + 1)]
    saved = msgspec.json.decode(msgspec.json.encode(ends.values()))
    for known in (ends, EpochEnds.of(saved)):
        assert [known.cursor(step) for step in range(len(expected))] == expected


def test_an_end_that_is_known_already_changes_nothing() -> None:
    ends = EpochEnds().add(3).add(7)
    assert ends.add(7) == ends
    assert EpochEnds().values() == {}


def test_old_ends_are_forgotten_and_epochs_still_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(epochs, "MAX_KEPT_ENDS", 3)
    ends = EpochEnds()
    for step in range(2, 21, 2):
        ends = ends.add(step)
    assert ends.steps == (16, 18, 20)
    assert EpochEnds.of(ends.values()).cursor(17) == DataCursor(epoch=8, batch=1)
    with pytest.raises(IndexError, match="before the last 3"):
        ends.cursor(15)
