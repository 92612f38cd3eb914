"""Habits of FSDP scripts that have spoiled a resume in other tools come through a restart from memory with the same bits."""

import pytest

from tests.runtime.script.inside.restore.rollback.runs import CODE
from tests.runtime.script.test_jobs import cluster, job  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

HABITS = (
    "tied",  # Modalities/modalities#336
    "unused",  # NVIDIA/Megatron-LM#6573
    "added-group",  # facebookresearch/fairscale#601
    "evaluates",  # pytorch/pytorch#104770
    "recomputed",  # pytorch/pytorch#84253
    "offloaded",  # verl-project/verl#5995
    "average",  # pytorch/torchtitan#3985
    "average-model",  # facebookresearch/d2go#519
    "scheduled",  # pytorch/torchtitan#4598
    "scaler",  # allenai/tango#154
    "masters",  # radixark/miles#2516
    "wrapping",
    "new-average",
    "references",
    "accumulates",
    "extra-state",
    "late-buffer",
)
"""Each also has a buffer that differs by rank (pytorch/pytorch#120356), and an empty shard."""


@pytest.mark.parametrize("habit", HABITS)
async def test_the_result_is_the_undisturbed_one(job, habit):  # noqa: F811
    source = (CODE / "habits.py").read_text()
    await job.submit(source, workers=2, script=f"python train.py {habit}", standby=False)
    await job.ended("COMPLETED")
    log = "\n".join(await job.lines("distroml: "))
    assert await job.lines("same ", 2) == ["True"] * 2, log
    assert "comes from memory" in log, log
