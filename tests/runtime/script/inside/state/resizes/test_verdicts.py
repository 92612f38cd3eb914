"""The terminal says what has become of the samples, and claims only what was compared."""

import pytest

from distroml.runtime.script.inside.state.resizes import verdicts
from distroml.runtime.script.inside.state.resizes.shares import Extent
from distroml.runtime.script.inside.state.resizes.verdicts import MODEL, Comparison, Samples, Step


def steps(*ranks, **fields):
    """Return a step of each rank, given its letters. Their places in the alphabet are their indices."""
    known = {"batches": (4, 5), "extent": Extent(), "dataset_size": 26} | fields
    numbers = [tuple(map(ord, letters)) for letters in ranks]
    return [Step(Samples(len(own), own, own), usual_size=len(own), **known) for own in numbers]


def said(old, reread, new, repeated=0, kept_by=""):
    return verdicts.verdict(Comparison(old, reread, new, repeated), 7, (len(old) or 4, len(new)), kept_by)  # fmt: skip


OLD, NEXT = steps("ae", "bf", "cg", "dh"), steps("ikmo", "jlnp")


def test_the_same_samples_in_another_split():
    text = said(OLD, steps("aceg", "bdfh"), NEXT)
    assert text == "on 2 ranks, each step has the same 8 samples as before; step 7 was read again and compared"  # fmt: skip


def test_one_other_sample_is_noticed():
    assert "8 samples as before, but others" in said(OLD, steps("aceg", "bdfz"), NEXT)


def test_another_global_batch_is_named_with_both_sizes_and_the_schedule():
    text = said(OLD, steps("aceg", "bdfh"), steps("ik", "jl"))
    assert "falls from 8 to 4 samples, and the epoch goes on at the same sample" in text
    assert "the schedule is the one that the script makes" in text
    assert text.endswith("--keep-batch-of 4 would keep the batch of 4 ranks")


def test_samples_that_come_again_are_counted():
    text = said(OLD, [], steps("gj", "hk", "il"), repeated=2)
    assert "from 8 to 6 samples, and the last 2 samples before step 8 come again" in text


def test_duplicates_across_ranks_are_named():
    text = said(steps("abcd", "efgh"), [], steps("ij", "kl", "ij", "kl"))
    assert "ranks get duplicates: on average, 2 of them have each sample" in text
    assert "had 8 samples, and has 4 different ones" in text


def test_ranks_that_only_now_share_a_batch_are_named_beside_the_verdict():
    text = said(steps("ac", "bd"), steps("abcd", "abcd", "abcd"), steps("efgh", "efgh", "efgh"))
    assert "the same 4 samples" in text
    assert "But ranks get duplicates: on average, 3" in text


def test_ranks_that_share_a_batch_as_before_count_once():
    old, reread = steps("ac", "ac", "bd", "bd"), steps("abcd", "abcd")
    assert "the same 4 samples" in said(old, reread, steps("efgh", "efgh"))


def test_indices_count_where_augmentation_changes_the_contents():
    reread = [step._replace(samples=step.samples._replace(contents=(at,) * 4)) for at, step in enumerate(steps("aceg", "bdfh"))]  # fmt: skip
    assert "the same 8 samples" in said(OLD, reread, NEXT)


def test_indices_into_a_rank_s_own_part_of_the_data_prove_nothing():
    def own(*ranks):
        found = steps(*ranks, dataset_size=24 // len(ranks))
        return [step._replace(samples=step.samples._replace(indices=(0, 1, 2, 3)[: step.samples.size])) for step in found]  # fmt: skip

    assert "but others" in said(own("ab", "gh", "mn", "st"), own("abcd", "mnop"), own("efgh", "qrst"))  # fmt: skip


@pytest.mark.parametrize(
    ("old", "text"),
    [
        ([], "could not be compared, since the state has no record of them"),
        (steps("abcd", "efgh", batches=None), "from the border of two epochs"),
        (steps("abcd", "efgh", age=1), "from the border of two epochs"),
        (steps("abcd", "efgh", line=MODEL), "could not be checked, since its steps read no loader"),
    ],
)
def test_what_was_not_compared_is_not_called_the_same(old, text):
    assert text in said(old, [], NEXT)


def test_the_inputs_of_ranks_that_another_serves_are_not_counted_again():
    (loaded,), (served,) = steps("abcd"), steps("cd", line=MODEL)
    assert verdicts.in_order({1: served, 0: loaded}) == [loaded]
    assert verdicts.in_order({1: served}) == [served]


def test_a_loop_without_a_loader_is_not_told_to_widen_one():
    text = said(steps("ab", "cd", line=MODEL), [], steps("ef", line=MODEL))
    assert "falls from 4 to 2 samples" in text
    assert "--keep-batch-of" not in text
