"""Start events show the GPU that keeps the others waiting, although its process has queued the collective."""

import pytest

from tests.runtime.inspection.holdups.scenes import group, holdup_of, queued, verdict_of


def pending(has_started, name, ranks):
    return group(7, "all_reduce", name=name, ranks=ranks) | {"has_started": has_started}


def test_the_verdict_names_the_gpu():
    verdict = verdict_of(queued(True), queued(False), queued(True))
    assert verdict.summary == (
        "the GPU of rank 1 on host h1 (cuda:3, GPU-01234567) never arrived at all_reduce, in which other GPUs wait"
    )
    assert verdict.evidence[0].endswith("#11 of float[5], which its GPU has not started")


def test_a_gpu_that_waits_in_another_group_is_only_a_victim():
    pair = "nccl:1", (2, 3)
    ranks = [
        queued(True),
        queued(True),
        queued(False, others=[pending(True, *pair)]),
        queued(False, others=[pending(False, *pair)]),
    ]
    assert holdup_of(*ranks).ranks == (3,)


@pytest.mark.parametrize(
    "ranks",
    [
        [queued(True), queued(True)],
        [queued(False), queued(False)],
        [queued(True), queued(None)],
        [queued(True), queued(False, peers=[0])],
        [queued(True), queued(False), queued(False)],
    ],
    ids=["all-started", "none-started", "no-start-events", "in-a-message", "most-are-behind"],
)
def test_in_doubt_no_gpu_is_named(ranks):
    assert holdup_of(*ranks).ranks == ()
