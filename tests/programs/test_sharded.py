"""Programs that shard their models restart from memory, and leave what they leave under torchrun, bit for bit."""

from __future__ import annotations

import os
import re
import signal

import pytest

from distroml.runtime.script.inside.log import NOT_IN_PLACE
from tests.programs.catalog import SAVE_EVERY, SHARDED
from tests.programs.runs import under_torchrun
from tests.scripts.runs import PATIENCE_S

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(4 * PATIENCE_S)]


@pytest.mark.integration("accelerate-fsdp2")
@pytest.mark.parametrize("name", SHARDED)
async def test_a_killed_rank_and_the_loss_of_rank_0s_node_repeat_one_step_each(name, folder, job):
    expected = await under_torchrun(SHARDED[name], folder / "torchrun")
    assert any(one.endswith((".distcp", "optim_states.pt")) for one in expected), (
        "it does not shard"
    )
    holds = {1: SAVE_EVERY - 1, 0: SAVE_EVERY + 2}
    await job.submit(SHARDED[name], holds, DISTROML_SNAPSHOT_EVERY="1")
    pid = await job.held(rank=1)
    await job.until_protected()
    os.kill(pid, signal.SIGKILL)

    await job.held(rank=0)
    await job.until_protected()
    workers = (await job.client.job(job.id))["workers"]
    job.cluster.nodes[next(one["node"] for one in workers if one["rank"] == 0)].power_off()

    output, log = await job.output(), await job.log()
    assert NOT_IN_PLACE not in log, log
    resumed = re.findall(r"the state of step (\d+) comes from memory", log)
    assert list(map(int, resumed)) == [step - 1 for step in holds.values()], log
    verdicts = re.findall(r"the resume from step \d+ (is checked|is not checked|differs)", log)
    # That script shows no batches, and at this interval a kill leaves no weights.
    assert verdicts == ["is not checked" if name == "steps-zero1" else "is checked"] * 2, log
    assert output == expected
