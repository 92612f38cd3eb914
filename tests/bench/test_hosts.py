"""``bench hosts`` at small sizes, with real voters. A part fails if its jobs do not form or recover."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bench.hosts.parts import PARTS
from bench.hosts.scale import QUICK
from bench.parts import Bench

pytestmark = pytest.mark.slow
SMALL = replace(QUICK, queued_jobs=600, window_s=1.0, submits=100, finished_jobs=300)


async def measured(part, directory):
    rows = await PARTS[part](Bench(scale=SMALL, directory=directory, say=print))
    return {row.quantity.rpartition(": ")[2]: row for row in rows}


@pytest.mark.parametrize("part", ["rest", "large", "turn", "submits"])
async def test_the_leader_is_measured(part, tmp_path):
    rows = await measured(part, tmp_path)
    assert all(row.ours > 0 for name, row in rows.items() if name != "elections")


async def test_many_real_nodes_lose_a_worker_a_host_and_the_leader_and_no_bit(tmp_path):
    rows = await measured("real", tmp_path)
    assert rows["results that differ from the calm run's"].ours == 0


async def test_history_is_kept_by_the_voters_and_the_host_that_wrote_it(tmp_path):
    rows = await measured("history", tmp_path)
    assert rows["copies"].ours == pytest.approx(SMALL.voters + 1, rel=0.1)
    assert rows["through a voter at rest"].aim_met


async def test_a_restart_is_measured(tmp_path):
    assert (await measured("restart", tmp_path))["CPU time"].ours > 0
