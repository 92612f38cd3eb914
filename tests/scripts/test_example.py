"""The script with which the README begins."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster
from tests.scripts.runs import PATIENT, Run
from tests.warm.client import warm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EXAMPLES = Path(__file__).parents[2] / "examples"


async def test_example_resumes_from_its_checkpoint_after_losing_its_node(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, **warm(nodes=3, slots=2, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        run = await Run.submit(
            cluster, client, "train.py --steps 100000000", EXAMPLES, standby=False
        )
        await run.until_kept("checkpoint.pt")
        cluster.nodes[(await run.workers())[0]["node"]].power_off()
        await run.until_printed(r"resuming after step \d+00\n(.*\n)*step \d+: loss")
        await client.cancel(run.job_id)
