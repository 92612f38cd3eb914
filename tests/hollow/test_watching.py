"""Watching a script's losses, weights and pace never makes the host wait for the GPU."""

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

MARK, STEPS = 11, 12
"""The size of a copy with which the script marks its place in the log, and the steps between two marks."""
SCRIPT = f"""
    import torch
    import torch.distributed as dist

    device = torch.device("cuda", rank)
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", timeout=TIMEOUT)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8, device=device))
    optimizer = torch.optim.SGD(model.parameters())
    mark = torch.ones({MARK}, dtype=torch.uint8).pin_memory()
    batch = torch.ones(4, 8, device=device)
    loader = torch.utils.data.DataLoader(range(13 + {STEPS}), collate_fn=lambda rows: time.sleep(0.2))
    for step, _ in enumerate(loader):
        if step == 3:
            begin_step(step)
        if step in (12, 12 + {STEPS}):  # DDP itself waits, to time its first ten steps
            mark.to(device, non_blocking=True)
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    dist.destroy_process_group()
"""


def test_values_leave_the_gpu_without_a_wait(start):
    run = start("--no-standby script.py", SCRIPT)
    run.disturb()
    run.ends()
    calls = [call for call in run.network.calls() if call.rank == 1]
    first, last = (at for at, call in enumerate(calls) if (call.name, call.bytes) == ("copy", MARK))
    watched = calls[first:last]
    assert not [call for call in watched if call.name == "synchronize"]
    assert {call.target for call in watched if call.source == "device"} - {"device"} == {"pinned"}
    assert "warning" not in run.err
