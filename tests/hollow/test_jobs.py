"""An adapter and a YAML fine-tune train on a cluster with hollow GPUs, and their survivors outlive each fault."""

import asyncio

import pytest

from distroml.client import Client
from tests.hollow.clusters import cluster_with
from tests.hollow.runs import BROKEN_GPU, FAULTS, ONE_HOST, STALL_TIMEOUT_S, TWO_HOSTS
from tests.integration.jobs import long_spec, until_status, until_step

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WAIT_S = 240
STEPS, ENDLESS = 6, 100_000
RESOURCES = {"workers": 2, "gpus_per_worker": 1}
GPUS = {ONE_HOST: (4,), TWO_HOSTS: (1, 1, 1, 1)}
"""Each host's GPUs. Two are spare, since two of the faults cost one."""


async def adapter(cluster, folder):
    return long_spec(steps=STEPS, every=3, entrypoint="tests.hollow.zeros:Adapter")


async def fine_tune(cluster, folder):
    from transformers import AutoModelForCausalLM

    from tests.hollow.zeros import zeroed
    from tests.runtime.datasets.tasks.chat_models import write_lines
    from tests.runtime.training.frameworks.huggingface import models

    def add_dataset():
        with Client(cluster.urls) as client:
            chats = write_lines(folder / "chats.jsonl", models.chats(16))
            task = client.add_dataset("chats", chats, workers=1)
            assert client.wait_for_dataset(task["job_id"], WAIT_S)["status"] == "done"

    await asyncio.to_thread(add_dataset)
    model = models.llama(folder / "model")
    zeroed(AutoModelForCausalLM.from_pretrained(model)).save_pretrained(model)
    arguments = {"per_device_train_batch_size": 2, "bf16": True, "save_steps": 3}
    return {
        "framework": "huggingface",
        "dataset": "chats",
        "distributed": {"strategy": "fsdp"},
        "huggingface": {"model": str(model), "args": arguments},
    }


async def inject(cluster, client, hosts, job_id, fault):
    """Inject a fault where rank 1 trains, and return the job before it and that rank's GPU."""
    step = (await client.job(job_id))["step"]
    job = await until_step(cluster, client, job_id, step + 2, timeout_s=WAIT_S)
    victim = job["workers"][1]
    host = hosts[victim["node"]]
    (gpu,) = {call.gpu for call in host.network.calls("context") if call.pid == victim["pid"]}
    FAULTS[fault](host, host.uuids.index(gpu))
    return job, gpu


async def survives(cluster, client, hosts, job_id, fault):
    before, gpu = await inject(cluster, client, hosts, job_id, fault)

    def has_recovered(job):
        assert job["status"] != "FAILED", job["reason"]
        return job["generation"] > before["generation"] and job["status"] == "RUNNING"

    job = await cluster.until(lambda: client.job(job_id), has_recovered, fault, timeout_s=WAIT_S)
    after = await until_step(cluster, client, job_id, job["step"] + 2, timeout_s=WAIT_S)
    incident = (await client.incidents(job_id))["incidents"][-1]
    first, second = (worker["pid"] for worker in before["workers"])
    kept = {first, second} & {worker["pid"] for worker in after["workers"]}
    if fault == "endless-collective":  # the rank that was the last to wait is replaced
        assert len(kept) == 1, incident
    else:
        assert kept == ({first, second} if fault == "dead-link" else {first}), incident
    (state,) = [one["state"] for one in (await client.gpus())["gpus"] if one["uuid"] == gpu]
    assert (state == "QUARANTINED") == (fault in BROKEN_GPU)


@pytest.mark.frameworks
@pytest.mark.parametrize("layout", GPUS)
@pytest.mark.parametrize("make_spec", [adapter, fine_tune])
@pytest.mark.integration("adapter-one-host")
async def test_a_job_completes_and_another_survives_each_fault(tmp_path, make_spec, layout):
    async with (
        cluster_with(tmp_path, *GPUS[layout]) as (cluster, hosts),
        cluster.client() as client,
    ):
        spec = await make_spec(cluster, tmp_path) | {"resources": RESOURCES, "steps": STEPS}
        job_id = (await client.submit(spec))["job_id"]
        job = await until_status(cluster, client, job_id, "COMPLETED", "FAILED", timeout_s=WAIT_S)
        assert (job["status"], job["generation"]) == ("COMPLETED", 1), job["reason"]
        assert hosts["a"].network.calls("send", "all_gather")

        endless = spec | {"steps": ENDLESS, "hang_limit_s": STALL_TIMEOUT_S, "max_restarts": 10}
        job_id = (await client.submit(endless))["job_id"]
        for fault in (fault for fault in FAULTS if (layout, fault) != (ONE_HOST, "lost-gpu")):
            await survives(cluster, client, hosts, job_id, fault)
        if layout == ONE_HOST:  # NCCL cannot start on a host that has lost a GPU
            await inject(cluster, client, hosts, job_id, "lost-gpu")
            await cluster.until(
                lambda: client.job(job_id),
                lambda job: "NCCL cannot start beside a lost GPU" in job["reason"],
                "the job to wait for the host's repair",
                timeout_s=WAIT_S,
            )
