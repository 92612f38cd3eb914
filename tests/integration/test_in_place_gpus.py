"""Recovery in place between real nodes whose GPUs are stand-ins."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.conftest import StartGpuCluster
from tests.integration.jobs import SLOW_NODES, until_status
from tests.runtime.script.test_jobs import Script

pytestmark = pytest.mark.slow

TIMEOUT_S = 400
SCRIPT = """
    import os, signal, torch
    from distroml.runtime.script.inside import controller
    from distroml.runtime.script.inside.restore.replay.collectives.device_sum import DeviceSum
    rank, device, enqueue = int(os.environ["RANK"]), torch.device(0), DeviceSum.enqueue

    def dying(*arguments):
        if (rank, step, resumed) == (0, 3, None):  # the other rank's GPU waits for this one
            os.kill(os.getpid(), signal.SIGKILL)
        return enqueue(*arguments)

    DeviceSum.enqueue = dying
    torch.distributed.init_process_group(torch.distributed.get_default_backend_for_device(device))
    layer = torch.nn.Linear(1, 1, bias=False, device=device)
    torch.nn.init.zeros_(layer.weight)
    model = torch.nn.parallel.DistributedDataParallel(layer)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    state, resumed = controller.Inventory([model], [optimizer]), controller.recovery.steer()
    for step in range(resumed.step if resumed else 0, 6):
        controller.recovery.step_boundary(step, state, step)
        optimizer.zero_grad()
        model(torch.ones(1, device=device) * (step + rank)).sum().backward()
        optimizer.step()
    print("weight", layer.weight.item(), "new" if resumed else "survivor")
"""


@pytest.mark.timeout(2 * TIMEOUT_S)
async def test_a_rank_that_dies_within_a_sum_costs_no_step(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    (code := tmp_path / "code").mkdir()
    async with (
        start_gpu_cluster(1, 1, arguments=SLOW_NODES) as (cluster, _),
        cluster.client() as client,
    ):
        job, resources = Script(cluster, client, code), {"workers": 2, "gpus_per_worker": 1}
        await job.submit(SCRIPT, resources=resources, in_place=True, standby=False)
        await until_status(cluster, client, job.id, "COMPLETED", timeout_s=TIMEOUT_S)
        weight = -sum(step + 0.5 for step in range(6))
        assert sorted(await job.lines("weight ", 2)) == [f"{weight} new", f"{weight} survivor"]
        assert [incident["steps_lost"] for incident in await job.incidents()] == [0]
