"""The line about a resume claims only what each rank has compared."""

from distroml.runtime.script.inside.restore.rollback.verification import verdicts
from distroml.runtime.script.inside.restore.rollback.verification.records import Subject
from distroml.runtime.script.inside.restore.rollback.verification.verdicts import Produced, judge

LAST, NEXT = Subject("before", "the loader", 4), Subject("after", "the loader", 5)
WEIGHTS = Subject("weights", "", 8)
RECORD = {LAST: [b"a", b"b"], NEXT: [b"c", b"d"], WEIGHTS: [b"e", b"f"]}


def found(rank, *subjects, other=()):
    produced = {
        subject: Produced(
            ["x", "y"], [RECORD[subject][0], b"?"] if subject in other else RECORD[subject]
        )
        for subject in subjects
    }
    return judge(rank, 7, RECORD, produced)


def line(*of_ranks, is_exact=True):
    first, *rest = of_ranks
    together = verdicts.merged([first, verdicts.merged(rest)])
    return verdicts.line(together, 7, len(of_ranks), is_exact=is_exact)


def test_a_rank_without_a_record_is_not_reported_as_checked():
    assert line(found(0, LAST, NEXT), judge(1, 7, None, {}), found(2, LAST)) == (
        "the resume from step 7 is checked; the same as before: the last batch on ranks 0 and 2, and "
        "1 batch of step 8 on rank 0; no digests are left of rank 1"
    )


def test_the_line_stays_short_for_many_ranks():
    ranks = [found(rank, *RECORD, other=[WEIGHTS] * (rank > 99)) for rank in range(512)]
    assert line(*ranks) == (
        "the resume from step 7 differs from the lost run: on rank 100 (also on 411 ranks), 'y' of the weights after "
        "step 8; the same as before: the last batch and 1 batch of step 8 on all ranks. The script may have state "
        "that DistroML cannot see, or may never repeat. The run goes on."
    )


def test_a_batch_that_differs_without_an_effect_is_named_as_such():
    said = line(found(0, *RECORD), found(1, *RECORD, other=[NEXT]))
    assert "on rank 1, batch 5 of the loader (in y), in step 8;" in said
    assert "The training may not depend on it" in said


def test_no_effect_is_claimed_only_if_all_ranks_have_seen_none():
    assert "cannot see" in line(found(0, *RECORD), found(1, LAST, NEXT, other=[NEXT]))


def test_nondeterministic_kernels_are_named_as_the_reason_for_unchecked_weights():
    said = line(found(0), found(1), is_exact=False)
    assert "nothing could be compared; weights are not compared without torch.use_det" in said
