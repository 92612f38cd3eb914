"""After a hang, the spare takes the place of the host that is blamed, or else of each host in turn."""

import pytest

from distroml.model import JobStatus
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy
from distroml.spec import Resources
from tests.runtime.coordinator.lifecycle.restarts.leader import Leader
from tests.runtime.coordinator.lifecycle.test_refusals import ends
from tests.runtime.coordinator.lifecycle.test_restart_policies import NCCL
from tests.runtime.inspection.holdups.scenes import queued, reading, waiting

LIMITS = pytest.mark.parametrize("limit", [{}, {"hang_limit_s": 10}], ids=["default", "limit"])


def hangs(leader, step=20, behind=()):
    """Let the generation hang at a step, and return the hosts of the next one, or None if it is left waiting."""
    ranks = [queued(host not in behind) for host in leader.hosts]
    return leader.trains(step).stands(ranks, 200) and leader.hosts


def is_unblemished(leader):
    return not any(node.failures.is_marked for node in leader.log.state.nodes.values())


@LIMITS
@pytest.mark.parametrize(("bad", "then"), [("a", "sbc"), ("b", "asc")])
def test_the_host_of_a_gpu_that_never_arrived_is_exchanged_at_once(limit, bad, then):
    leader = Leader("abc", "s", **limit)
    assert hangs(leader, behind=bad) == then
    assert (leader.job().strikes, leader.cause.exchanged) == (0, bad)


@LIMITS
@pytest.mark.parametrize("bad", "abcdef")
def test_the_spare_finds_any_one_bad_host_beyond_the_budget_of_restarts(limit, bad):
    leader = Leader("abcdef", "s", **limit)
    assert hangs(leader) == "abcdef", "a first hang may be chance"
    while bad in leader.hosts:
        before = leader.hosts
        assert sum(old != new for old, new in zip(before, hangs(leader), strict=True)) == 1
    assert leader.job().restarts == 1 + len("abcdef") - "abcdef".index(bad)
    assert leader.job().strikes == 1
    assert is_unblemished(leader)


def test_after_the_last_turn_only_a_limit_of_the_user_or_the_script_ends_the_run():
    leader = Leader("ab", "s")
    assert [hangs(leader) for _ in range(4)] == ["ab", "as", "bs", None]
    leader = Leader("ab", "s", hang_limit_s=10)
    assert [hangs(leader) for _ in range(3)] == ["ab", "as", "bs"]
    hangs(leader)
    assert (leader.job().status, leader.cause.refusal) == (JobStatus.FAILED, "repeated")
    assert not leader.cause.exchanged


def test_a_fault_that_follows_its_rank_to_the_spare_is_the_scripts():
    leader = Leader("ab", "st")
    assert [hangs(leader, behind=leader.hosts[1]) for _ in range(2)] == ["as", None]


def test_the_turns_end_also_below_the_highest_step():
    leader = Leader("ab", "s", hang_limit_s=10).trains(90)
    ends(leader, 1, -9)
    leader.stands([reading()] * 2, 30)
    for _ in range(4):
        hangs(leader, step=20)
    assert leader.job().status is JobStatus.FAILED


def test_an_exchange_that_has_helped_is_not_undone_by_one_later_hang():
    leader = Leader("ab", "s")
    assert [hangs(leader, step) for step in (20, 40, 60)] == ["ab", "as", "as"]


def test_a_host_that_has_hung_is_the_last_choice_among_the_spares():
    leader = Leader("ab", "st")
    assert hangs(leader, behind="b") == "as"
    assert hangs(leader, step=40, behind="a") == "ts"


def test_a_run_does_not_shrink_on_a_guess():
    leader = Leader("ab", resources=Resources(workers=2, min_workers=1, nodes=2))
    assert (hangs(leader, behind="b"), leader.cause.exchanged) == ("ab", "")


def test_max_restarts_holds():
    leader = Leader("abc", "s", RestartPolicy.COUNTED, max_restarts=2, hang_limit_s=10)
    for _ in range(3):
        hangs(leader)
    assert (leader.cause.refusal, leader.cause.exchanged) == ("used_up", "")


@pytest.mark.parametrize(("second_step", "then"), [(20, "as"), (21, "ab")])
def test_network_errors_move_ranks_only_if_they_prevent_progress(second_step, then):
    leader = Leader("ab", "s")
    for step in (20, second_step):
        ends(leader.trains(step), 0, error=NCCL)
        assert leader.stands([reading()] * 2, 30)
    assert leader.hosts == then


def test_a_rank_that_is_late_twice_gets_one_try_on_the_spare():
    leader, seen = Leader("ab", "s", hang_limit_s=10), []
    for _ in range(3):
        leader.trains(20).stands([waiting(), reading()], 30)
        seen.append((leader.hosts, leader.cause.refusal))
    assert seen == [("ab", None), ("as", None), ("as", "repeated")]


def test_ranks_that_hang_in_their_own_code_stay_where_they_are():
    leader = Leader("ab", "s", hang_limit_s=10)
    for _ in range(2):
        leader.trains(20).stands([reading()] * 2, 30)
    assert (leader.hosts, leader.cause.refusal) == ("ab", "repeated")
