"""The job on a registered dataset: which runs have it, and that a real cluster takes its files and its specification."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos import __main__ as commands
from chaos import dataset
from chaos.kinds import KINDS
from chaos.object_server import BUCKET, moto
from chaos.objects import with_credentials
from chaos.run import Plan
from chaos.specs import DATASET, spec_of
from distroml.local_cluster import LocalCluster
from tests.warm.client import warm


def plan_of(*words: str) -> Plan:
    return commands._plan(commands._parser().parse_args([*words, "--duration", "30"]), 7, KINDS)


def test_dataset_is_default_only_in_soaks_and_does_not_change_the_schedule() -> None:
    plans = [
        plan_of("run"),
        plan_of("run", "--dataset"),
        plan_of("soak"),
        plan_of("soak", "--no-dataset"),
    ]
    assert [DATASET in plan.specs for plan in plans] == [False, True, True, False]
    assert all(plan.schedule == plans[0].schedule for plan in plans)


@pytest.mark.slow
async def test_dataset_job_is_the_only_listed_job_and_fills_the_cache(
    tmp_path: Path,
) -> None:
    with moto(BUCKET) as endpoint:
        cluster = LocalCluster(tmp_path, **warm(nodes=1, slots=1, environ=with_credentials({})))
        async with cluster, cluster.client() as client:
            await dataset.register(client, endpoint)
            job_id = (await client.submit(spec_of(DATASET, {}) | {"steps": 2}))["job_id"]
            assert (await client.wait(job_id, 120))["status"] == "COMPLETED"
            assert [job["job_id"] for job in (await client.jobs())["jobs"]] == [job_id]
    assert any((cluster.nodes["a"].data_dir / dataset.CACHE).glob("*/*"))
