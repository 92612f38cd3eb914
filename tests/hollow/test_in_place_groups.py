"""What only torch's own NCCL groups can do works with ``--in-place`` as under torchrun."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

LINE = "--in-place script.py"
BEGINNING = """
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh

    device = torch.device("cuda", rank)
    torch.cuda.set_device(device)
"""
RING = """
    sent, received = torch.tensor([rank + 1.0]).to(device), torch.tensor([0.0]).to(device)
    messages = [dist.P2POp(dist.isend, sent, 1 - rank), dist.P2POp(dist.irecv, received, 1 - rank)]
    for work in dist.batch_isend_irecv(messages):
        work.wait()
    assert received.item() == 2 - rank
"""


@pytest.mark.parametrize("backend", ["nccl", "cpu:gloo,cuda:nccl"])
def test_groups_are_made_from_a_connected_group(start, backend):
    script = f"""{BEGINNING}
    dist.init_process_group("{backend}", device_id=device)
    world = dist.group.WORLD
    assert world._get_backend(device).name() == "nccl"
    world.get_group_store().set(f"key of {{rank}}", "value")
    assert world.get_group_store().get(f"key of {{1 - rank}}") == b"value"
    groups = [dist.new_group([0, 1]), dist.new_group([0, 1], device_id=device)]
    dist.new_group([1])
    mesh = init_device_mesh("cuda", (1, 2), mesh_dim_names=("replicate", "shard"))
    groups += [mesh.get_group("shard"), dist.split_group(split_ranks=[[0, 1]]), world]
    groups.append(dist.split_group(groups[0], [[0, 1]]))
    for group in groups:
        values = torch.tensor([rank + 1.0]).to(device)
        dist.all_reduce(values, group=group)
        assert values.item() == 3
    dist.all_reduce(values, group=mesh.get_group("replicate"))
    assert values.item() == 3
    {RING}
    dist.destroy_process_group()
    """
    run = start(LINE, script, env={"NCCL_NVLS_ENABLE": "1", "NCCL_COMM_BLOCKING": "1"})
    run.ends()
    assert run.err.count("recovery in place ignores NCCL_COMM_BLOCKING=1") == 1
    assert run.err.count("with NCCL_NVLS_ENABLE=1, the survivors") == 1
    assert {call.nvls for call in run.network.calls("connect")} == {"1"}


def test_a_script_that_falls_back_keeps_torchruns_settings_and_its_timeout(start):
    script = f"""{BEGINNING}
    dist.init_process_group("nccl")
    {RING}
    say("the ring has ended")
    group = dist.new_group(timeout=datetime.timedelta(seconds=10))
    values = torch.zeros(2).to(device)
    dist.all_to_all_single(values, values.clone(), group=group)
    if rank == 0:
        dist.all_to_all_single(values, values.clone(), group=group)
    time.sleep(600)
    """
    run = start(f"--max-restarts 0 {LINE}", script)
    run.launchers[0].exits(1)
    assert run.out.count("the ring has ended") == 2
    assert "Watchdog caught collective operation timeout" in run.err
    assert {call.nvls for call in run.network.calls("connect")} == {""}
