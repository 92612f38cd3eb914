"""The looks of a script's ranks lead to a warning with its cause, and those of healthy schemes to none."""

import zlib

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.jobs.evidence.replicas import (
    Checked,
    Comparisons,
    Look,
    Rate,
    Replica,
    Rounding,
    Route,
    Series,
    Skips,
    Why,
)
from distroml.model.jobs.evidence.series import checked_of
from distroml.model.jobs.evidence.warnings import Numerics
from distroml.model.layout.script_facts import ScriptFact
from distroml.model.reports import comparisons_of
from distroml.runtime.coordinator.decisions import at_work
from distroml.runtime.coordinator.health.replicas import apart, same_batches
from tests.runtime.coordinator.health.test_warnings import reports, training, verdicts
from tests.runtime.coordinator.scenes import names

STEPS = (*range(1, 21), 32, 64)
NAMES = zlib.compress(b"embedding.weight\nhead.weight")


def never(rank, step):
    return 0


def own_from(first, only=None):
    """Return a value that all ranks share before a step. From then on, each has its own, or ``only`` one does."""
    return lambda rank, step: rank if step >= first and only in (None, rank) else 0


def team(weights=never, gradients=never, rates=never, *, route=Route.WRAPPER, last=20, **fields):
    def look(rank, step):
        rate = Rate(0.1 * (1 + rates(rank, step)), rates(rank, step))
        replica = weights and Replica(
            1000 * step + weights(rank, step), gradients(rank, step), route
        )
        return Look(step, rate, replica)

    return {
        rank: Series(
            key=1,
            size=3,
            looks=tuple(look(rank, step) for step in STEPS if step <= last),
            marks=bytes([0, weights(rank, last) if weights else 0]),
            names=NAMES * (rank == 0),
            **{name: values[rank] for name, values in fields.items()},
        )
        for rank in range(3)
    }


def between_averages(period, first=1):
    return lambda rank, step: rank if step > first and (step - 1) % period else 0


FAULTS = {
    "bypass": (team(own_from(2), own_from(1), route=Route.BYPASS, last=9), Why.BYPASS, 2),
    "late bypass": (team(own_from(25), own_from(24), route=Route.BYPASS, last=32), Why.BYPASS, 32),
    "no_sync": (team(own_from(2), own_from(1), route=Route.NO_SYNC), Why.NO_SYNC, 2),
    "unfrozen": (team(own_from(6), own_from(5)), Why.NOT_SUMMED, 6),
    "resumed": (team(own_from(2), optimizer_step=(500, 0, 0), last=3), Why.OPTIMIZER_STEP, 2),
    "momentum": (team(own_from(2), optimizer_state=(7, 0, 0)), Why.OPTIMIZER_STATE, 2),
    "scheduler": (team(own_from(5), rates=own_from(4)), Why.RATES, 5),
    "loaded": (team(own_from(1)), Why.AT_START, 1),
    "flipped bit": (team(own_from(40, only=2), last=64), Why.OWN_CHANGE, 64),
    "rates of shards": (team(None, rates=own_from(7)), Why.RATES, 7),
    "steps of shards": (team(None, optimizer_step=(9, 9, 0)), Why.OPTIMIZER_STEP, 1),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_ranks_that_are_apart_are_named_with_the_cause_and_the_first_step(fault):
    series, why, step = FAULTS[fault]
    found = apart(series, is_over=False)
    assert (found.why, found.step, found.ranks) == (why, step, (0, 1, 2))
    assert found.parameter == ("" if "shards" in fault else "head.weight")
    assert found.odd == {"flipped bit": (2,), "resumed": (0,), "steps of shards": (2,)}.get(
        fault, ()
    )


HEALTHY = {
    "equal": team(last=64),
    "shards": team(None, last=64),
    "an optimizer that averages the weights": team(gradients=own_from(1), route=Route.NO_SYNC),
    **{
        f"local SGD every {period} steps, up to {last}": team(
            between_averages(period), own_from(1), route=Route.NO_SYNC, last=last
        )
        for period in (2, 5, 16)
        for last in (4, 16, 20, 64)
    },
    "local SGD after a warm-up": team(own_from(11), own_from(10), route=Route.NO_SYNC, last=64),
    "a rate that one rank sets a step late": team(
        None, rates=lambda rank, step: rank * (step == 20)
    ),
}


@pytest.mark.parametrize("scheme", HEALTHY)
@pytest.mark.parametrize("is_over", [False, True])
def test_a_healthy_scheme_is_no_finding(scheme, is_over):
    assert apart(HEALTHY[scheme], is_over=is_over) is None


def test_ranks_are_compared_only_as_far_as_all_have_come():
    ahead, behind = team(), team(last=3)
    assert apart({0: ahead[0], 1: behind[1], 2: behind[2]}, is_over=True) is None


def batches(batch):
    looks = {
        rank: tuple(Look(step, batch=batch(rank, step)) for step in STEPS) for rank in range(3)
    }
    return {
        rank: Series(key=2, size=3, looks=own, line="train.py:9") for rank, own in looks.items()
    }


def test_only_batches_that_are_alike_and_change_are_a_finding():
    found = same_batches(batches(lambda rank, step: 10 * step + (rank % 2 if step > 4 else rank)))
    assert (found.ranks, found.step, found.last_step) == ((0, 2), 5, 64)
    assert same_batches(batches(lambda rank, step: 10 * step + rank)) is None
    assert same_batches(batches(lambda rank, step: 7)) is None, "a benchmark's fixed batch"


def report(scene, *teams, **fields):
    for rank in range(3):
        comparisons = Comparisons(
            series=tuple(one[rank] for one in teams), **{"is_whole": True} | fields
        )
        scene.change(
            rank, script=ScriptFact(comparisons=comparisons, numerics=Numerics(offset=100))
        )
    return names(scene.step())


def test_each_kind_of_finding_is_one_warning_in_the_steps_of_the_job_and_blames_no_host():
    scene, teams = training(), (FAULTS["scheduler"][0], batches(lambda rank, step: step))
    nodes, skips = scene.log.state.nodes, Skips(5, 24, 32, 0.5)
    assert report(scene, *teams, skips=skips) == ["RecordAnomaly"] * 3
    assert report(scene, *teams, skips=skips) == []
    replicas, data, updates = verdicts(scene)
    assert replicas.summary == "ranks 0-2 train different models: their learning rates differ"
    assert replicas.evidence == (
        "Their weights were equal before step 104, but not after it. They still differed at step 120.",
        "The learning rate was 0.1 on rank 0 and 0.2 on rank 1.",
        "They differ in at least 1 of 2 parameters, first in head.weight.",
    )
    assert (
        "step 101 to step 164, their models got the same inputs at train.py:9" in data.evidence[0]
    )
    assert updates.summary.startswith("updates keep being skipped since step 105")
    assert (scene.job().status, scene.log.state.nodes) == (JobStatus.RUNNING, nodes)


def test_a_team_with_a_rank_missing_or_without_its_earlier_looks_is_not_judged():
    scene, series = training(), FAULTS["bypass"][0]
    assert report(scene, {**series, 2: replace(series[2], key=9)}) == []
    assert report(scene, series, is_whole=False) == []


def test_the_report_claims_only_what_all_ranks_have_shown():
    scene = training()

    def checked(*teams):
        report(scene, *teams)
        return checked_of(*comparisons_of(at_work(scene.job(), scene.facts).ranks.values()))

    different = batches(lambda rank, step: rank)
    assert checked(team(last=64), different) == Checked(
        replicas_step=164, rates_step=164, batches_step=164
    )
    assert checked(team(None)) == Checked(rates_step=120)
    assert checked(team(own_from(2), rates=own_from(1))) is None


def test_hosts_that_round_differently_from_the_start_are_no_finding():
    roundings = (Comparisons(rounding=Rounding(rank, "AVX2")) for rank in range(3))
    assert reports(training(), "comparisons", *roundings) == []
