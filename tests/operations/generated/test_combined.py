"""Fixed seeds, and plans that chance would draw too rarely. ``python -m tests.operations.generated`` plays more seeds."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.records import Audited, Stage
from tests.operations.generated.plans import draw
from tests.operations.generated.trial import STEPS, play
from tests.suite.scratch import scratch_directory

SHORT = draw(26822, length=8)
PLANS = {
    "a removed job outlives all its nodes": "finish:checkpoint:local finish:files:local remove remove scale-down retire free",
    "a chain ends without its store": "start:chain:shared store-away end scale-down restart store-back",
    "the backup names a save that is deleted": "finish:files:shared start:files:shared back-up:state end wait:55 restore remove free confirm scale-down",
    "files that wait for the store die with their host": "start:chain:shared store-away end lose store-back scale-down",
    "hosts and results come after the backup": "back-up finish:beside:local finish:checkpoint:local restore scale-down confirm",
}


async def played(steps: list[str]) -> Audited:
    """Play a plan that ends by shrinking the pool, and return its last audit."""
    with scratch_directory() as directory:
        *earlier, last = await play(steps, Path(directory))
    assert any(one.hosts for one in earlier)
    assert not last.hosts
    assert any(one.copies for one in last.files), "a plan that leaves no result proves nothing"
    return last


def test_seeds_draw_all_steps_and_always_the_same() -> None:
    drawn = {step.partition(":")[0] for seed in range(20) for step in draw(seed)}

    assert drawn == STEPS.keys() - {"wait"}
    assert draw(1) == draw(1) != draw(2)


@pytest.mark.integration
@pytest.mark.timeout(300)
async def test_results_outlive_their_job_their_host_and_their_cluster() -> None:
    assert {"store-away", "restore"} <= set(SHORT), "the generator has changed: choose another seed"

    last = await played(SHORT)

    assert {one.stage for one in last.files} == {Stage.ENDED, Stage.REMOVED}
    assert any(one.is_loose for one in last.files)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [2, 4, 9, 12])
async def test_random_operations_lose_nothing(seed: int) -> None:
    await played(draw(seed))


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", PLANS)
async def test_planned_operation_sequence_loses_nothing(name: str) -> None:
    await played(PLANS[name].split())
