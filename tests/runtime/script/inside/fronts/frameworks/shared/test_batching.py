"""How a framework divides its global batch on another number of ranks."""

from fractions import Fraction
from itertools import product
from types import SimpleNamespace

import pytest

from distroml.runtime.script.inside.fronts.frameworks.shared.batching import (
    Batching,
    Split,
    batches_taken,
    batching_after,
    extent_after,
    how_kept,
)
from distroml.runtime.script.inside.fronts.frameworks.shared.overrides import Overrides

NAMES = ("batch", "accumulation")


def through(first, *sizes, **allowed):
    batching = Batching.of_script(first := Split(*first))
    for ranks in sizes:
        batching = batching_after(batching, first._replace(ranks=ranks), is_resize=True, **allowed)
    return batching


@pytest.mark.parametrize(
    ("first", "ranks", "narrowed", "accumulated"),
    [
        ((6, 1, 4), 2, (6, 2), (6, 2)),
        ((6, 1, 4), 3, (4, 2), (6, 1)),
        ((6, 1, 2), 4, (3, 1), (6, 1)),
        ((6, 4, 2), 4, (6, 2), (6, 2)),
        ((2, 1, 4), 3, (1, 3), (2, 1)),
        ((1, 1, 2), 8, (1, 1), (1, 1)),
        ((32, 1, 4), 3, (22, 2), (32, 1)),  # the nearest would be 43 batches of one sample
    ],
)
def test_the_widest_batches_that_come_nearest(first, ranks, narrowed, accumulated):
    assert through(first, ranks, may_narrow=True).used == (*narrowed, ranks)
    assert through(first, ranks).used == (*accumulated, ranks)


def test_any_way_leads_back_to_the_values_of_the_script_and_keeps_what_divides():
    for *first, one, other in product(range(1, 9), (1, 2, 3), *[range(1, 6)] * 3):
        there = through(first, one, other, may_narrow=True)
        assert there.used.batch <= first[0]
        assert (there.used.total == there.goal) == (Split(*first).total % other == 0)
        assert through(first, one, other, first[2], may_narrow=True).used == tuple(first)


def test_a_later_start_of_that_size_makes_the_same_choice():
    earlier = through((6, 1, 4), 3, may_narrow=True)
    assert batching_after(earlier, earlier.asked, is_resize=False) == earlier


@pytest.mark.parametrize(
    ("earlier", "asked", "may_adjust"),
    [
        (through((6, 1, 4)), Split(12, 1, 2), True),
        (through((6, 1, 4)), Split(6, 3, 2), True),
        (through((6, 1, 4), 2), Split(8, 1, 2), True),
        (through((6, 1, 4)), Split(6, 1, 2), False),
        (through((0, 1, 4)), Split(0, 1, 2), True),
        (None, Split(6, 1, 2), True),
    ],
)
def test_changed_and_unknown_values_are_left_alone(earlier, asked, may_adjust):
    now = batching_after(earlier, asked, is_resize=True, may_adjust=may_adjust)
    assert now == (asked, asked, asked.total, True)


def test_the_global_batch_counts_as_kept_only_if_the_real_loader_agrees():
    four, three = through((6, 1, 4)), through((6, 1, 4), 3, may_narrow=True)
    clause = "batch is 4 instead of 6, and accumulation is 2 instead of 1"
    assert how_kept(four, three, Fraction(2), NAMES) == clause
    assert how_kept(three, four, Fraction(1, 2), NAMES).startswith("batch is 6 instead of 4")
    assert not how_kept(four, three, Fraction(4, 3), NAMES)
    assert not how_kept(None, three, Fraction(2), NAMES)


@pytest.mark.parametrize(
    ("taken", "share", "accumulation", "length", "expected"),
    [(6, 2, 4, 20, 12), (6, Fraction(4, 3), 3, None, 6), (0, 2, 4, 20, 0), (9, 2, 2, 10, 8)],
)
def test_a_step_begins_at_the_new_place(taken, share, accumulation, length, expected):
    assert batches_taken(taken, Fraction(share), accumulation, length) == expected


def test_the_script_gets_its_epochs_or_its_steps_in_full():
    assert extent_after(13, 1, 3, 10, epochs=3, steps=None) == (30, 3)
    assert extent_after(13, 1, 6, 20, epochs=2.5, steps=None) == (13 + 14 + 10, 3)
    assert extent_after(23, 2, 6, 20, epochs=3, steps=30) == (30, 3)
    assert extent_after(13, 1, 1, 5, epochs=3, steps=30) == (30, 5)


def test_a_state_gets_the_values_of_the_script_and_cannot_undo_an_override():
    options, overrides = SimpleNamespace(batch=6, accumulation=1), Overrides()
    overrides.set(options, "batch", 4)
    overrides.set(options, "accumulation", 2)
    options.batch = 5
    with overrides.lifted():
        assert (options.batch, options.accumulation) == (5, 1)
        options.accumulation = 7
    assert (options.batch, options.accumulation) == (5, 2)
