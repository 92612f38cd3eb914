"""A real torchrun behind a makefile or a shell script starts the ranks that it would start outside."""

import pytest

from tests.runtime.script.test_jobs import cluster, job  # noqa: F401
from tests.runtime.script.test_saves import SOURCE as ELASTIC

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

SUMS = """
    import os, sys, torch, torch.distributed as dist
    dist.init_process_group("gloo")
    dist.all_reduce(total := torch.ones(1))
    os.write(1, f"rank {sys.argv[1]} {dist.get_rank()} of {total.item():.0f}\\n".encode())
    dist.destroy_process_group()
"""
STAGES = """
set -e
export MASTER_PORT=1 WORLD_SIZE=1 RANK=0
torchrun --standalone --nproc_per_node 2 train.py first
PET_NPROC_PER_NODE=2 python -m distroml.launcher train.py second
"""


@pytest.mark.timeout(400)
async def test_the_workers_share_the_ranks_of_each_launch(job):  # noqa: F811
    (job.code / "run.sh").write_text(STAGES)
    (job.code / "Makefile").write_text("train:\n\tbash run.sh\n")
    await job.submit(SUMS, 2, "make train", max_restarts=0)
    await job.ended("COMPLETED")
    expected = [f"{stage} {rank} of 2" for stage in ("first", "second") for rank in (0, 1)]
    assert sorted(await job.lines("rank ", 4)) == expected


async def test_workers_that_launch_different_things_keep_their_own_ranks(job):  # noqa: F811
    (job.code / "run.sh").write_text(
        "torchrun --standalone --nproc-per-node 2 --no-python echo seed $RANK"
    )
    await job.submit("", 2, "bash run.sh")
    await job.ended("COMPLETED")
    assert sorted(await job.lines("seed ", 4)) == ["0", "0", "1", "1"]
    for note in await job.lines("distroml: the launcher on this worker starts 2 ranks", 2):
        assert "different arguments" in note


async def test_a_newcomer_joins_survivors_that_are_past_their_launchers(job):  # noqa: F811
    (job.code / "run.sh").write_text("exec torchrun --nproc-per-node 2 train.py")
    await job.submit(ELASTIC, 2, "bash run.sh")
    await job.ended("COMPLETED")
    assert [one["steps_lost"] for one in await job.incidents()] == [0]
