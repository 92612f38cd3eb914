"""A script with ``distroml.steps`` comes through kills with the bits that it has without that line under torchrun."""

import asyncio
import itertools
import os
import random

import pytest

from distroml.local_cluster import LocalCluster
from tests.runtime.script.inside.restore.rollback.runs import Steps, digest_under_torchrun
from tests.scripts.runs import PATIENT
from tests.standin import Host
from tests.warm.client import warm

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

KILLS = int(os.environ.get("KILLS", "3"))
STEPS_PER_KILL = 12


def repeated(made):
    """For each restart, how many steps were made again."""
    return [before + 1 - after for before, after in itertools.pairwise(made) if after <= before]


@pytest.mark.integration("fsdp")
@pytest.mark.parametrize(
    ("layout", "ranks", "options"),
    [
        pytest.param("fsdp", 2, "--save-every 3", id="fsdp"),
        pytest.param("hsdp", 4, "--save-every 3", id="hsdp"),
        pytest.param("tp", 4, "", id="tp"),
        pytest.param("ddp", 4, "", id="ddp"),
        pytest.param("bf16", 2, "--loaders 2", id="bf16"),
        pytest.param("compiled", 2, "", id="compiled"),
        pytest.param("fsdp", 2, "--device standin", id="accelerator"),
    ],
)
async def test_kills_at_random_moments_repeat_at_most_one_step_and_change_no_bit(
    layout, ranks, options, tmp_path
):
    words = f"{layout} {(KILLS + 1) * STEPS_PER_KILL} {options}"
    chance = random.Random(words)
    gpus = Host(tmp_path / "host", ranks).environ() if "standin" in options else {}
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=3, slots=ranks // 2, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        run = await Steps.start(cluster, client, f"{words} --every 1", ranks, allowed=3, **gpus)
        assert (await run.until_protection("snapshot in memory"))["loses"] == "no_step"
        for number in range(1, KILLS + 1):
            run.allow(number * STEPS_PER_KILL)
            await run.until_step((number - 1) * STEPS_PER_KILL + chance.randint(4, 8))
            await asyncio.sleep(chance.uniform(0, 0.1))
            await run.kill(("script", "node", "worker")[(number - 1) % 3], chance.randrange(ranks))
            await run.until_resumed(times=number)
        found = await run.digest()
        assert max(repeated(run.made), default=0) <= 1, await run.output()
        assert (await client.job(run.job_id))["step"] == (KILLS + 1) * STEPS_PER_KILL
    assert found == await digest_under_torchrun(words, ranks, tmp_path / "torchrun", **gpus)
