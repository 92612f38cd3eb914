"""Weights are spoiled only by new NaN, or by one replica that leaves others which were equal."""

import pytest

from distroml.model.jobs.evidence.repeats import Sign
from distroml.runtime.script.inside.restore.rollback.verification import soundness
from distroml.runtime.script.inside.restore.rollback.verification.soundness import (
    Replicas,
    Soundness,
)


def reading(versions, *, must_agree=True):
    """Return the reading of ranks whose weights are these letters. A capital one is not finite."""
    replicas = Replicas({(0, len(versions) - 1, len(versions)): [0]}, must_agree)
    own = [
        soundness.reading_of(rank, int(version.isupper()), [version.encode()], replicas)
        for rank, version in enumerate(versions)
    ]
    return soundness.merged([own[0], soundness.merged(own[1:])])


@pytest.mark.parametrize(
    ("before", "after", "damage"),
    [
        ("aaaa", "bbbb", None),
        ("aaaa", "bbcb", (True, Sign.REPLICA, (2,))),
        ("aaaa", "cbbb", (True, Sign.REPLICA, (0,))),
        ("aa", "bc", (True, Sign.EITHER, (0, 1))),
        ("aa", "bC", (False, Sign.REPLICA, (1,))),
        ("aaaa", "BBBB", (False, None, ())),
        ("AAAA", "BBBB", None),
        ("aaaa", "bbcc", None),
        ("aaaaa", "bcdef", None),
        ("aaab", "cccd", None),
    ],
)
def test_what_counts_as_spoiled(before, after, damage):
    verdicts = Soundness()
    assert verdicts.accepts(1, reading(before))
    assert verdicts.accepts(2, reading(after)) == (damage is None)
    assert (verdicts.damage and verdicts.damage[1:4]) == damage


def test_replicas_that_need_not_agree_may_depart_and_are_then_no_baseline():
    verdicts = Soundness()
    readings = reading("aaa"), reading("bbc", must_agree=False), reading("dde")
    assert all(verdicts.accepts(step, each) for step, each in enumerate(readings))


def test_the_first_damage_stays_until_the_weights_are_sound_again():
    verdicts = Soundness()
    for step, versions in enumerate(("aaa", "bCb", "DDD")):
        verdicts.accepts(step, reading(versions))
    assert (verdicts.damage.step, verdicts.damage.ranks) == (1, (1,))
    assert verdicts.accepts(3, reading("eee"))
    assert verdicts.damage is None


def test_a_repeat_tells_which_of_two_replicas_was_wrong_only_if_it_reaches_the_other():
    spoiled = soundness.differing(reading("bc"))
    assert soundness.wrong_ranks(spoiled, reading("cc")) == (0,)
    assert soundness.wrong_ranks(spoiled, reading("dd")) == ()


def test_a_reading_does_not_grow_with_the_replicas():
    (versions,) = reading([str(rank) for rank in range(512)]).versions.values()
    assert len(versions) == soundness.MAX_VERSIONS
