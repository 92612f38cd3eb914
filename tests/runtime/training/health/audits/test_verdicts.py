"""Audits played on paper: hosts that err by a script, and what the verdicts make of that."""

import itertools
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.model.jobs.health import Remedy, RunHealth, Suspect
from distroml.runtime.training.health.audits import findings
from distroml.runtime.training.health.audits.findings import Fault, finding_of
from distroml.runtime.training.health.audits.sampling import next_audited
from distroml.runtime.training.health.audits.verdicts import (
    MAX_REPEATS,
    NOT_FINITE,
    Outcome,
    Result,
    judge,
    may_blame,
)
from distroml.runtime.training.health.trials import places_elsewhere

layouts = st.text("abcd", min_size=1, max_size=6)


def audited(nodes, compute, kinds=None, **options):
    """The last verdict and the passes. ``compute(rank, shard, number of the pass)`` gives a value; None: the right one."""
    home, passes = list(range(len(nodes))), []
    turns = [places_elsewhere(nodes, kinds or [0] * len(nodes), turn) for turn in (1, 2)]
    turns = [one for one in turns if one != home]
    units = nodes if len(set(nodes)) > 1 else home
    for repeats in range(MAX_REPEATS + 1):
        for places in [turns[repeats % len(turns)], home] if turns else [home]:
            values = [compute(rank, shard, len(passes)) for shard, rank in enumerate(places)]
            passes.append(
                [Result(r, units[r], v or "right") for r, v in zip(places, values, strict=True)]
            )
        if (verdict := judge(passes, repeats, **options)).outcome is not Outcome.OPEN:
            return verdict, passes
    raise AssertionError("no verdict within the limit")


def blamed(verdict):
    return {one.rank for one in verdict.errors}


@given(layouts)
def test_a_healthy_step_takes_two_passes(nodes):
    verdict, passes = audited(nodes, lambda *_: None)
    assert (verdict.outcome, verdict.errors, len(passes)) == (Outcome.CONFIRMED, (), 2)


@given(layouts, st.data(), st.sampled_from(["wrong", NOT_FINITE]), st.integers(0, 1))
def test_a_single_error_is_that_of_its_rank_at_home_or_as_auditor(nodes, data, value, when):
    culprit = data.draw(st.integers(0, len(nodes) - 1))
    verdict, _ = audited(
        nodes, lambda rank, _, number: value if (rank, number) == (culprit, when) else None
    )
    assert (verdict.outcome, blamed(verdict)) == (Outcome.CONFIRMED, {culprit})


@pytest.mark.integration
@given(layouts, st.sets(st.tuples(st.integers(0, 5), st.integers(0, 13))))
def test_whatever_errs_at_random_only_right_results_are_confirmed_and_only_errors_blamed(
    nodes, faults
):
    verdict, passes = audited(
        nodes, lambda rank, _, number: (rank, number) if (rank, number) in faults else None
    )
    assert all((one.rank, one.number) in faults for one in verdict.errors)
    if verdict.outcome is Outcome.CONFIRMED:
        assert {one.value for one in passes[-1]} == {"right"}


@pytest.mark.integration
@given(layouts.filter(lambda nodes: len(set(nodes)) == len(nodes) > 2), st.data())
def test_a_third_node_outvotes_one_that_repeats_its_error(nodes, data):
    culprit = data.draw(st.integers(0, len(nodes) - 1))
    verdict, _ = audited(nodes, lambda rank, *_: "wrong" if rank == culprit else None)
    assert (verdict.outcome, blamed(verdict)) == (Outcome.PERSISTENT, {culprit})
    assert not any(one.is_transient for one in verdict.errors)


@pytest.mark.integration
@given(st.text("ab", min_size=2, max_size=6).filter(lambda nodes: len(set(nodes)) == 2))
def test_of_two_nodes_that_repeat_their_results_none_is_right_by_its_size(nodes):
    verdict, _ = audited(nodes, lambda rank, *_: "other" if nodes[rank] == "a" else None)
    assert (verdict.outcome, verdict.errors) == (Outcome.DISPUTED, ())


@pytest.mark.parametrize("nodes", ["ab", "aab", "abb", "aabb"])
def test_of_two_nodes_the_one_that_gives_nan_is_wrong(nodes):
    verdict, _ = audited(nodes, lambda rank, *_: NOT_FINITE if nodes[rank] == "a" else None)
    assert verdict.outcome is Outcome.PERSISTENT
    assert {nodes[rank] for rank in blamed(verdict)} == {"a"}


@given(layouts)
def test_nan_everywhere_is_the_models_own(nodes):
    verdict, _ = audited(nodes, lambda _, shard, __: NOT_FINITE if shard == 0 else None)
    assert (verdict.outcome, verdict.sound[0], verdict.errors) == (
        Outcome.CONFIRMED,
        NOT_FINITE,
        (),
    )


@pytest.mark.integration
@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 3)), min_size=1, max_size=6))
def test_ranks_that_round_differently_are_not_compared(ranks):
    nodes, kinds = zip(*ranks, strict=True)
    verdict, _ = audited(nodes, lambda rank, *_: kinds[rank], kinds)
    assert (verdict.outcome, verdict.errors) == (Outcome.CONFIRMED, ())


def test_a_rank_alone_in_its_kind_repeats_its_own_shard():
    verdict, _ = audited(
        "abc", lambda rank, _, n: "wrong" if (rank, n) == (2, 1) else None, [1, 1, 2]
    )
    assert (verdict.outcome, blamed(verdict)) == (Outcome.CONFIRMED, {2})


@given(layouts)
def test_code_that_is_not_reproducible_blames_nobody(nodes):
    draws = itertools.count(1)
    verdict, _ = audited(nodes, lambda *_: next(draws))
    assert (verdict.outcome, verdict.errors) == (Outcome.IRREPRODUCIBLE, ())


@given(layouts.filter(lambda nodes: len(nodes) > 1))
def test_code_that_differs_on_each_rank_blames_nobody(nodes):
    verdict, _ = audited(nodes, lambda rank, *_: rank + 1)
    assert (verdict.outcome, verdict.errors) == (Outcome.DISPUTED, ())


def test_if_most_hosts_err_at_once_none_is_blamed():
    assert may_blame({"a"}, {"a"})
    assert may_blame({"a", "b"}, set("abcd"))
    assert not may_blame({"a", "b"}, set("abc"))
    assert not may_blame(set(), set("abc"))


# --- what follows --------------------------------------------------------------------------------------------------


def fault(node="b", step=50, **more):
    suspects = (Suspect(rank=1, node=node),)
    return Fault(
        generation=1, step=step, suspects=suspects, **{"is_finite": True, "passes": 1} | more
    )


def after(*faults):
    return RunHealth(rollbacks=tuple(finding_of(one, RunHealth()).anomaly for one in faults))


def test_only_an_error_that_may_have_gone_unnoticed_before_rolls_back():
    remedies = [
        finding_of(fault(is_sampled=is_sampled, is_finite=is_finite), RunHealth()).anomaly.remedy
        for is_sampled, is_finite in [(True, True), (True, False), (False, True)]
    ]
    assert remedies == [Remedy.ROLL_BACK, Remedy.NONE, Remedy.NONE]


def test_the_third_host_that_samples_would_blame_ends_audits_instead():
    health = after(fault("a", is_sampled=True), fault("b", is_sampled=True))
    assert finding_of(fault("c", is_sampled=True), health) == findings.Finding(
        None, findings.NOW_AND_THEN
    )
    much_later = fault("c", step=51 + findings.NEAR_STEPS, is_sampled=True)
    assert finding_of(much_later, health).anomaly.remedy is Remedy.ROLL_BACK


def test_an_error_that_moves_with_its_rank_is_the_codes():
    finding = finding_of(fault("c", is_persistent=True), after(fault(is_persistent=True)))
    assert finding == findings.Finding(None, findings.DEPENDS_ON_RANK)


def test_without_a_sound_host_only_a_job_that_asked_for_audits_fails():
    again, health = fault(is_persistent=True), after(fault(is_persistent=True))
    assert finding_of(again, health, is_asked_for=True).anomaly.remedy is Remedy.STOP
    finding = finding_of(again, health)
    assert (finding.anomaly.remedy, finding.ends_audits) == (Remedy.NONE, findings.STAYS)


# --- sampling ------------------------------------------------------------------------------------------------------


@given(st.integers(1, 30), st.integers(0, 2**32))
def test_each_window_has_one_audit_wherever_the_run_resumes(every, seed):
    steps = sorted({next_audited(step, every, seed) for step in range(1, 5 * every + 1)})
    assert [(step - 1) // every for step in steps[:5]] == list(range(5))


def test_no_periodic_fault_escapes():
    phases = Counter(next_audited(100 * window + 1, 100, 0) % 10 for window in range(1000))
    assert min(phases[phase] for phase in range(10)) > 60


@pytest.mark.parametrize("nodes", ["abc", "abcd", "aaa"])
@pytest.mark.parametrize("cached", [{(1, 1)}, {(1, 0)}, {(0, 0), (2, 1)}])
def test_other_bits_that_a_process_repeats_for_some_shards_are_the_users(nodes, cached):
    def compute(rank, shard, _):
        return "cached" if (rank, shard) in cached else None

    assert audited(nodes, compute, has_user_code=True)[0].outcome is Outcome.SELECTIVE
    assert audited(nodes, compute)[0].outcome is not Outcome.SELECTIVE


@pytest.mark.parametrize("wrong", [{0}, {1}, {0, 2}, {0, 4}, {1, 3}, range(99)])
def test_a_faulty_host_is_blamed_under_user_code_too(wrong):
    verdict, _ = audited(
        "abc", lambda rank, _, number: rank == 1 and number in wrong, has_user_code=True
    )
    assert verdict.outcome in (Outcome.CONFIRMED, Outcome.PERSISTENT)
    assert blamed(verdict) == {1}


def test_hosts_are_cleared_once_the_code_is_known_to_be_the_cause():
    def acquittal(why, *marked):
        return findings.acquittal(why, RunHealth(), marked, generation=1, step=9)

    suspect = Suspect(rank=1, node="b")
    assert acquittal(findings.DEPENDS_ON_RANK, suspect).acquits
    assert not acquittal(findings.DEPENDS_ON_RANK)
    assert not acquittal(findings.STAYS, suspect)
    assert not acquittal(findings.DISPUTED, suspect)
