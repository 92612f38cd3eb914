"""A plain DDP script runs under ``distroml-run`` on hollow GPUs, and restarts from its own save after each fault."""

import pytest

from tests.hollow.runs import FAULT_STEP, UNDISTURBED, matrix

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

STEPS = 6
SCRIPT = f"""
    import torch
    import torch.distributed as dist

    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", timeout=TIMEOUT)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    save, first = SHARED / "last.pt", 0
    if save.exists():
        first, weights = torch.load(save, map_location=device)
        model.load_state_dict(weights)
    for step in range(first, {STEPS}):
        begin_step(step)
        loss = model(torch.randn(4, 8).to(device)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        if rank == 0 and step == 1:
            torch.save((step + 1, model.state_dict()), save)
    dist.destroy_process_group()
"""


@matrix
@pytest.mark.integration("two-hosts-ecc-error", "one-host-dead-link")
def test_a_plain_script(start, hosts, fault):
    run = start("script.py", SCRIPT, hosts, fault)
    run.disturb()
    run.ends()
    first, *later = run.steps(0)
    if fault == UNDISTURBED:
        assert (first, later) == (list(range(STEPS)), [])
    else:
        # The watchdog's abort ends the collective, so the script may go on until the next one.
        assert first[-1] in (FAULT_STEP, FAULT_STEP + 1)
        assert later == ([list(range(2, STEPS))] if run.can_continue else [])
