"""The healthy ranks of a marked loop on hollow GPUs keep their processes, with torch's default timers."""

import pytest

from tests.hollow.runs import ONE_HOST

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

STEPS = 6
SCRIPT = f"""
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import distroml

    habits, device = sys.argv[1:], torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    options = {{"device_id": device}} if "device-id" in habits else {{}}
    dist.init_process_group("nccl2" if "nccl2" in habits else "nccl", timeout=TIMEOUT, **options)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)).to(device)
    if "hsdp" in habits:
        mesh = dist.init_device_mesh("cuda", (1, 2), mesh_dim_names=("replicate", "shard"))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model, device_ids=[device])
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    graph = torch.cuda.CUDAGraph() if "graph" in habits else None
    # Kernels compute nothing, but copies do. This tensor stands for the values of the state.
    weight = next(model.parameters())
    marked = getattr(weight, "_local_tensor", weight).detach()
    for step in distroml.batches(range({STEPS}), every=1):
        begin_step(step)
        assert not step or marked.cpu().unique().item() == step
        if "barrier" in habits:
            dist.barrier(async_op=True).wait()
        loss = model(torch.rand(4, 8, device=device)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        marked.copy_(torch.full(marked.shape, step + 1.0))
    dist.destroy_process_group()
"""


def stay(run, rank):
    """Return whether one process has made all steps of a rank."""
    first, *others = run.steps(rank)
    return not others and (first[0], first[-1]) == (0, STEPS - 1)


@pytest.mark.parametrize(
    "habits", ["ddp", "device-id", "hsdp device-id", "barrier", "graph", "nccl2"]
)
@pytest.mark.integration("hsdp device-id")
def test_a_failed_link_replaces_no_process(start, habits):
    run = start(f"script.py {habits}", SCRIPT, ONE_HOST, "dead-link")
    run.disturb()
    run.ends()
    assert [stay(run, 0), stay(run, 1)] == [True, True], run.out + run.err
    assert "lost the connection to a peer" in run.story
    assert {(call.blocking, call.nvls) for call in run.network.calls("connect")} == {(False, "")}
