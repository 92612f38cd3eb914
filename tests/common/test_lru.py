"""Which entries a bounded dictionary evicts."""

from __future__ import annotations

from distroml.common.lru import put_newest, trim


def test_the_first_inserted_are_evicted_even_if_they_were_updated() -> None:
    entries = {"a": 1, "b": 2, "c": 3}
    entries["a"] = 4
    trim(entries, 3)
    assert len(entries) == 3
    trim(entries, 1)
    assert entries == {"c": 3}


def test_an_entry_that_is_put_again_is_evicted_last() -> None:
    entries = {"a": 1, "b": 2}
    put_newest(entries, "a", 3, limit=2)
    put_newest(entries, "c", 4, limit=2)
    assert list(entries.items()) == [("a", 3), ("c", 4)]
