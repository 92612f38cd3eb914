"""The benchmark of health checks measures what it says, in short runs."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from bench.health import alarms, costs, flips, slow_ranks, workload
from bench.health.workload import QUICK, Scale
from bench.parts import Bench
from distroml.local_cluster import LocalCluster
from tests.warm.client import warm

pytestmark = pytest.mark.slow


@pytest.fixture
def bench(tmp_path: Path) -> Bench[Scale]:
    return Bench(scale=replace(QUICK, calm_steps=100), directory=tmp_path, say=print)


@pytest.fixture
def warm_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        workload, "LocalCluster", lambda at, **rest: LocalCluster(at, **warm(**rest))
    )


@pytest.mark.usefixtures("warm_nodes")
async def test_both_checks_are_timed(bench: Bench[Scale]) -> None:
    comparing, auditing, cpu, *larger = await costs.measure(bench)
    assert min(comparing.ours, cpu.ours, cpu.peer or 0) > 0
    assert len(larger) == 3
    assert auditing.note == "default model: 2 of 200 steps were audited"


@pytest.mark.usefixtures("warm_nodes")
async def test_a_node_that_flips_bits_is_named_and_changes_no_result(
    bench: Bench[Scale], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flips, "CASES", flips.CASES[1:3])
    *named, wrong = await flips.measure(bench)
    assert (len(named), wrong.ours) == (2, 0)


async def test_no_processor_raises_a_false_alarm(bench: Bench[Scale]) -> None:
    """Its nodes start cold, since torch chooses its instructions as it is imported."""
    rows = await alarms.measure(bench)
    assert [(row.ours, row.note) for row in rows] == [(0, ""), (0, "")]


@pytest.mark.usefixtures("warm_nodes")
async def test_only_a_slow_host_with_a_free_slot_moves_a_rank(bench: Bench[Scale]) -> None:
    back, heavy, stuck = await slow_ranks.measure(bench)
    assert "rank 2 on node c has a slow host" in back.note
    assert (heavy.ours, stuck.ours) == (0, 0)


def test_the_speed_is_back_with_the_first_of_ten_fast_steps() -> None:
    calm = [float(step) for step in range(1, slow_ranks.STEPS + 1)]
    slowed = [at + 2 * min(15, max(0, at - slow_ranks.ONSET)) for at in calm]
    assert slow_ranks.steps_until_back(slowed, calm) == 15
