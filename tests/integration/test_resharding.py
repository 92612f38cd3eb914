"""Checkpoints go from one strategy and number of ranks to another, over the disks of two nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from distroml.client import AsyncClient
from distroml.runtime.training.checkpointing.digest import state_digest
from distroml.runtime.training.state.train_state import StateBlob
from tests.integration.conftest import StartCluster
from tests.runtime.training.strategies.harness import job

pytestmark = pytest.mark.slow

WAIT_S = 180.0


async def trained(
    client: AsyncClient,
    strategy: str,
    workers: int,
    steps: int,
    after: dict[str, Any] | None = None,
) -> dict[str, Any]:
    spec = job(
        strategy,
        workers,
        steps=steps,
        model_options={"hidden": 384, "layers": 2},  # smaller tensors are not cut
        hyperparameters={"batch_size": 24, "optimizer": "adamw"},
        checkpointing={"every_n_steps": 2, "compression": "zstd", "delta": True},
        init_from=after and {"job": after["job_id"]},
    )
    ended: dict[str, Any] = await client.wait((await client.submit(spec))["job_id"], WAIT_S)
    assert ended["status"] == "COMPLETED", ended["reason"]
    return ended


async def test_eight_sharded_ranks_hand_over_to_three_whole_ones_and_these_to_a_pipeline(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    async with start_cluster(nodes=2, slots=4) as cluster, cluster.client() as client:
        legs: list[dict[str, Any]] = []
        unsharded = None
        for strategy, workers in (("zero", 8), ("data_parallel", 3), ("pipeline", 2), ("fsdp", 3)):
            steps = 3 * (len(legs) + 1)
            legs.append(await trained(client, strategy, workers, steps, legs[-1] if legs else None))
            unsharded = await trained(client, "data_parallel", workers, steps, unsharded)
            for digest in ("state_digest", "sample_digest"):
                assert legs[-1]["result"][digest] == unsharded["result"][digest], strategy

        job_id, file = legs[0]["job_id"], tmp_path / "all.safetensors"
        assert (await client.verify_checkpoint(job_id, 3))["ok"]
        shown = {one["name"]: one for one in (await client.checkpoint(job_id, 3))["tensors"]}
        region = {"shape": [384, 384], "offsets": [48, 0], "sizes": [48, 384]}
        assert shown["model.net.2.weight[48:96,0:384]"]["region"] == region
        await client.export_checkpoint(job_id, 3, file, everything=True)
    tensors = {
        name if name.startswith("optimizer.") else f"model.{name}": one
        for name, one in load_file(file).items()
    }
    assert state_digest(StateBlob(tensors, {})) == legs[0]["result"]["state_digest"]
