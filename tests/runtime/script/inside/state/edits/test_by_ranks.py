"""Settings that follow the number of ranks are told from drawn ones, and rates from the rest."""

from fractions import Fraction

import pytest

from distroml.runtime.script.inside.state.edits import by_ranks, starts


@pytest.mark.parametrize(
    ("old", "new", "follows"),
    [
        pytest.param(4, 3, True, id="the ranks"),
        pytest.param(True, False, True, id="a switch"),
        pytest.param(0, 1, True, id="a place in a mesh"),
        pytest.param(251, 334, True, id="the batches of an epoch"),
        pytest.param(1004, 1002, True, id="a padded dataset"),
        pytest.param(0.4, 0.3, True, id="a linearly scaled rate"),
        pytest.param(2.0, 3**0.5, True, id="a rate scaled by the root"),
        pytest.param(82_117, 40_902, False, id="a seed"),
        pytest.param(0.52, 0.17, False, id="a drawn share"),
        pytest.param("run-ab4", "run-c93", False, id="a name"),
    ],
)
def test_from_four_ranks_to_three(old, new, follows):
    key = ("value",)
    assert bool(by_ranks.following([key], {key: old}, {key: new}, (4, 3))) == follows


def test_a_count_that_is_named_like_a_fact_of_the_process_is_the_new_one():
    old = starts.Start({("ranks",): 4, ("port",): 29_500}, [])
    new = starts.Start({("ranks",): 3, ("port",): 41_277}, [])
    found = by_ranks.sorted_by_ranks(starts.compare(old, new, None), old, new, (4, 3))
    assert (found.changed, found.stamped) == ({("ranks",)}, {("port",)})


def test_rates_and_lengths_of_schedules_stay_but_counts_of_batches_do_not():
    values = {
        ("optimizer", "lr"): (0.4, 0.2),
        ("peak",): (0.4, 0.2),
        ("min_lr",): (0.04, 0.02),
        ("cosine", "T_max"): (100, 200),
        ("warmup_steps",): (10, 20),
        ("accumulation_steps",): (2, 4),
        ("steps_per_epoch",): (50, 100),
        ("world_size",): (4, 2),
        ("loss_scale",): (0.25, 0.5),
    }
    old, new = ({key: pair[side] for key, pair in values.items()} for side in (0, 1))
    assert by_ranks.rates_among(values, old, new, [("cosine",)]) == {*[*values][:5]}


def test_a_schedule_is_stretched_only_like_the_ranks():
    stretches = Fraction(4, 3), Fraction(3, 4)
    assert by_ranks.stretch_in([(0.1, 0.2), ((10, 300), (13, 402))], stretches) == Fraction(402, 300)  # fmt: skip
    assert by_ranks.stretch_in([(300, 900)], stretches) is None
