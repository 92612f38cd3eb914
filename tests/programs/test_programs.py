"""Each program leaves the weights, checkpoints and logged values that it leaves under torchrun, bit for bit."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from distroml.runtime.script.inside.log import NOT_IN_PLACE
from tests.programs.catalog import PROGRAMS, SAVE_EVERY, STEPS
from tests.programs.runs import Job, under_torchrun
from tests.scripts.runs import PATIENCE_S
from tests.suite.references import Digests

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.slow,
    pytest.mark.timeout(4 * PATIENCE_S),
    pytest.mark.parametrize("name", PROGRAMS),
]


@pytest.fixture
async def expected(name: str, folder: Path) -> Digests:
    found = await under_torchrun(PROGRAMS[name], folder / "torchrun")
    assert any(f"checkpoint-{STEPS}/" in one or f"step={STEPS}.ckpt" in one for one in found)
    return found


@pytest.mark.integration("lightning-boring")
async def test_a_calm_run_is_the_programs_own(name: str, expected: Digests, job: Job) -> None:
    await job.submit(PROGRAMS[name], holds={})
    assert await job.output() == expected
    incidents = (await job.client.incidents(job.id))["incidents"]
    assert tuple(one["cause"]["kind"] for one in incidents) == PROGRAMS[name].flaws
    assert NOT_IN_PLACE not in await job.log()


@pytest.mark.integration("trl-sft-lora", "lightning-boring")
async def test_program_recovers_in_place_from_a_kill_and_the_loss_of_rank_0s_node(
    name: str, expected: Digests, job: Job
) -> None:
    await job.submit(PROGRAMS[name], holds={1: SAVE_EVERY - 1, 0: SAVE_EVERY + 1})
    pid = await job.held(rank=1)
    await job.until_protected()
    os.kill(pid, signal.SIGKILL)

    await job.held(rank=0)
    await job.until_protected()
    workers = (await job.client.job(job.id))["workers"]
    job.cluster.nodes[next(one["node"] for one in workers if one["rank"] == 0)].power_off()

    output, log = await job.output(), await job.log()
    assert "all ranks restart" not in log, log
    assert all(f"rank {rank} recovers in place" in log for rank in (0, 1)), log
    assert output == expected
    incidents = (await job.client.incidents(job.id))["incidents"]
    failures = [one for one in incidents if one["cause"]["kind"] not in PROGRAMS[name].flaws]
    assert [one["steps_lost"] for one in failures] == [0, 0]
