from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ci.needs import CHAOS_RUNS, INSTALL_S, Lane
from tests.ci.planning import GROUP_S, UNKNOWN_S, Candidate, Reason, expected_seconds, plan
from tests.ci.relevance import Distance, Relevance
from tests.ci.scheduling import START_S, Batch, Install, next_task
from tests.suite.record import Entry

DAY_S = 86400
DEPLOY_FILES = ["tests/deployments/test_a.py", "tests/deployments/test_b.py"]


def waiting(test, seconds=GROUP_S, day=0, **fields):
    return Candidate(test, "slow", seconds, Reason.WAITING, passed_at=day * DAY_S)._replace(
        **fields
    )


def changed(test, distance=Distance.FOLDER, age=1, **fields):
    return waiting(test, reason=Reason.CHANGED, change=Relevance(distance, age, "x.py"), **fields)


def order(candidates, seconds=1e9, seed="", jobs=1):
    required, others, *_ = plan(candidates, seconds, jobs, 1, seed)
    return [one.test for group in required + others for one in group.candidates]


def test_required_and_failed_tests_come_first_then_changed_ones_then_those_that_waited_longest():
    candidates = [
        waiting("required", reason=Reason.REQUIRED, day=9),
        waiting("failed", reason=Reason.FAILED, day=9),
        changed("close and new", age=1, day=9),
        changed("close and old", age=5),
        changed("far", Distance.AREA, age=0),
        waiting("never passed"),
        waiting("long ago", day=1),
        waiting("yesterday", day=8),
    ]
    assert order(reversed(candidates)) == [one.test for one in candidates]


def test_a_long_file_leaves_time_for_others_and_begins_with_its_integration_case():
    long = [changed(f"long::{number}") for number in range(3)]
    others = [changed("long::chosen", tier="integration"), changed("short", age=2)]
    assert order(long + others) == ["long::chosen", "short", "long::0", "long::1", "long::2"]


def test_the_tests_of_a_batch_keep_their_order_in_the_file():
    candidates = [waiting("a::first", 1, position=0), changed("a::last", seconds=1, position=1)]
    assert next_task(plan(candidates, 1e9, 1, 1, "").others, [], [], 1e9).tests == [
        "a::first",
        "a::last",
    ]


@pytest.mark.parametrize(("files", "taken"), [(100, 12), (10, 5), (3, 3)])
def test_batches_shrink_towards_the_end_of_the_queue(files, taken):
    queue = plan([waiting(str(number), 20) for number in range(files)], 1e9, 1, 1, "").others
    assert len(next_task(queue, [], [], 1e9).tests) == taken


def test_tests_that_no_change_concerns_get_a_share_of_a_full_build():
    candidates = [
        *(changed(f"changed {number}") for number in range(20)),
        waiting("a"),
        waiting("b"),
    ]
    assert {"a", "b"} == set(order(candidates, seconds=10 * GROUP_S)[8:10])


def test_the_shares_are_of_the_time_that_required_tests_leave_at_one_per_core():
    candidates = [
        waiting("required", seconds=10 * GROUP_S, reason=Reason.REQUIRED),
        *(changed(f"changed {number}") for number in range(20)),
        waiting("a"),
    ]
    assert order(candidates, seconds=15 * GROUP_S, jobs=2).index("a") == 1 + 8


def test_builds_of_other_commits_choose_differently_without_a_record():
    candidates = [waiting(str(number)) for number in range(100)]
    assert order(candidates, seed="a") == order(reversed(candidates), seed="a")
    assert set(order(candidates, seed="a")[:5]) != set(order(candidates, seed="b")[:5])


def test_an_unknown_test_takes_as_long_as_its_like_and_a_skip_says_nothing():
    record = {
        "a::t[1]": Entry("", "passed", 4, 0),
        "a::u": Entry("", "interrupted", 10, 0),
        "b::t": Entry("", "skipped", 0, 0),
        "b::deleted": Entry("", "passed", 1, 0),
    }
    expected = {"a::t[1]": 4, "a::t[2]": 4, "a::u": 20, "a::v": 12, "b::t": UNKNOWN_S["slow"]}
    assert expected_seconds(dict.fromkeys(expected, "slow"), record) == expected


@pytest.mark.parametrize(("spare_s", "task"), [(0, Install("stacks")), (-1, None)])
def test_packages_are_installed_only_if_their_test_fits_afterwards(spare_s, task):
    queue = plan([waiting("a", 10, targets=("stacks",))], 1e9, 1, 1, "").others
    assert next_task(queue, [], [], INSTALL_S["stacks"] + START_S + 10 + spare_s) == task


CANDIDATES = st.lists(
    st.tuples(
        st.sampled_from(["a", "b", "c", "d", CHAOS_RUNS, *DEPLOY_FILES]),
        st.integers(1, 400),
        st.sampled_from(Reason),
        st.sampled_from([(), (), ("stacks",), ("stacks", "extras")]),
    ),
    max_size=25,
).map(
    lambda rows: [
        changed(f"{file}::{number}", seconds=seconds, targets=targets)._replace(reason=reason)
        for number, (file, seconds, reason, targets) in enumerate(rows)
    ]
)


@settings(max_examples=60, derandomize=True)
@given(CANDIDATES, st.sampled_from([300, 1200, 100_000]), st.integers(1, 3))
def test_tasks_that_take_their_expected_time_end_in_time_and_keep_apart(candidates, seconds, jobs):
    queue, others, *_ = plan(candidates, seconds, jobs, jobs, "")
    now, ends, installed, ran = 0.0, {}, set(), []
    while True:
        task = next_task(queue, ends, installed, seconds - now) if len(ends) < jobs else None
        if isinstance(task, Install):
            ends[task] = now + INSTALL_S[task.target]
        elif isinstance(task, Batch):
            ends[task] = now + START_S + sum(group.seconds for group in task.groups)
            assert ends[task] <= seconds or {one.reason for one in task.groups} == {Reason.REQUIRED}
            assert all(set(group.targets) <= installed for group in task.groups)
            queue = [group for group in queue if group not in task.groups]
            ran += task.tests
        elif ends:
            now = ends.pop(ended := min(ends, key=ends.get))
            installed |= {ended.target} if isinstance(ended, Install) else set()
        elif others:
            queue, others = others, []
        else:
            break
        lanes = [getattr(task, "lane", Install) for task in ends]
        assert max(lanes.count(Lane.DEPLOY), lanes.count(Install)) <= 1
        assert Lane.ALONE not in lanes or len(lanes) == 1
    assert len(ran) == len(set(ran))
    due = [one for one in candidates if one.reason is Reason.REQUIRED or seconds == 100_000]
    assert {one.test for one in due} <= set(ran)
