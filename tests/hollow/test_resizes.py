"""A sharded model on hollow GPUs goes on without a lost host."""

import pytest

from tests.hollow.runs import TWO_HOSTS, WAIT_S
from tests.launcher.launches import until
from tests.launcher.rendezvous.copies import kill_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SCRIPT = """
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import distroml

    torch.cuda.set_device(0)
    dist.init_process_group("nccl", timeout=TIMEOUT)
    model = fully_shard(torch.nn.Linear(8, 8).cuda())
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)

    def rows(step):
        return torch.arange(100.0 * step, 100 * step + 64).view(8, 8).chunk(dist.get_world_size())[rank]

    def marked():
        return [one.to_local().detach() for one in (model.weight, optimizer.state[model.weight]["exp_avg"])]

    # Kernels compute nothing, but copies do. The rows that each step copies stand for the values of the state.
    for step in distroml.steps(6, every=1, model=model, optimizer=optimizer):
        begin_step(step)
        assert not step or all(one.is_cuda and torch.equal(one.cpu(), rows(step - 1)) for one in marked())
        loss = model(torch.rand(12 // dist.get_world_size(), 8, device="cuda")).sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        for one in marked():
            one.copy_(rows(step))
    dist.destroy_process_group()
"""


def test_uneven_shards_move_from_three_gpus_to_two(start):
    run = start("--nnodes 2:3 --no-standby script.py", SCRIPT, TWO_HOSTS)
    until(lambda: len([*run.shared.glob("waits-*")]) == 3 or "failed" in run.story, WAIT_S)
    kill_tree(run.launchers.pop().process.pid)
    until(lambda: "recovering" in run.story)
    (run.shared / "go").touch()
    run.ends()
    assert run.steps(0)[-1][0] >= 2, run.err
    assert "on 2 ranks, each step has 12 samples as before" in run.err
