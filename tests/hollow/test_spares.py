"""A spare's processes sleep without their weights, so that one GPU has room for a process of each host."""

import os
import signal

import pytest

from tests.hollow.runs import FAULT_STEP, TWO_HOSTS, WAIT_S
from tests.launcher.launches import until
from tests.launcher.rendezvous.copies import kill_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MIB, STEPS = 2**20, 6
SCRIPT = f"""
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import distroml

    torch.cuda.set_device(0)
    dist.init_process_group("nccl", timeout=TIMEOUT)
    model = torch.nn.Sequential(*(torch.nn.Linear(1023, 1023, device="cuda") for _ in range(8)))  # 32 MiB of zeros
    model.register_parameter("small", torch.nn.Parameter(torch.zeros(4, 4, device="cuda"), requires_grad=False))
    constant = torch.full([int(os.environ["CONSTANT_MIB"]) * 2**18 + 1], 7.0).cuda()
    if sys.argv[1] == "fsdp2":
        for module in (*model, model):
            fully_shard(module)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    weight = next(model.parameters()).detach()  # the small one, since the digest of a large one needs kernels
    alias = getattr(weight, "_local_tensor", weight)[1]
    for step in distroml.steps({STEPS}, every=1, model=model, optimizer=optimizer):
        begin_step(step)
        if step == {FAULT_STEP}:
            from distroml.runtime.script.inside.groups.detachable.link import link

            while not attempt() and not link.is_dry:  # or its next collective would get NCCL's error first
                time.sleep(0.05)
        assert constant[-1].item() == 7
        assert not step or alias.cpu().unique().item() == step
        optimizer.zero_grad()
        model(torch.rand(4, 1023, device="cuda")).sum().backward()
        optimizer.step()
        alias.copy_(torch.full(alias.shape, step + 1.0))  # kernels compute nothing, but copies do
    dist.destroy_process_group()
"""


def with_memory(memory_mib, constant_mib=0):
    return {
        "DISTROML_REHEARSE_AFTER": "0",
        "HOLLOW_MEMORY_BYTES": str(memory_mib * MIB),
        "CONSTANT_MIB": str(constant_mib),
    }


def check_takes_over(run, lost):
    kill_tree(run.launchers.pop(lost).process.pid)
    until(lambda: "recovering" in run.story)
    (run.shared / "go").touch()
    run.ends()
    assert run.steps(1 - lost) == [[*range(FAULT_STEP + 1), *range(FAULT_STEP, STEPS)]], run.err
    assert run.steps(lost) == [list(range(FAULT_STEP, STEPS))], run.err


@pytest.mark.parametrize(("layout", "memory_mib", "lost"), [("ddp", 320, 0), ("fsdp2", 160, 1)])
def test_a_gpu_without_room_for_two_ranks_has_a_sleeper_for_each(start, layout, memory_mib, lost):
    run = start(f"script.py {layout}", SCRIPT, TWO_HOSTS, env=with_memory(memory_mib))
    run.reaches_fault_step()
    until(lambda: "spare is warm" in run.story, WAIT_S)
    assert "a spare is warm for whichever host is lost" in run.story
    assert "no standby process rehearses" not in run.story
    (of_rank,) = run.hosts[lost].memory_in_use(0).values()
    sleepers = run.hosts[2].memory_in_use(0)
    assert of_rank > memory_mib * MIB / 2
    assert [held < of_rank / 3 for held in sleepers.values()] == [True, True]
    check_takes_over(run, lost)
    assert not run.network.calls("out of memory")


def test_a_spare_says_whom_it_covers_if_its_sleepers_leave_no_room(start):
    """No snapshot has the constant, so a sleeper keeps it."""
    run = start("script.py ddp", SCRIPT, TWO_HOSTS, env=with_memory(560, constant_mib=280))
    run.reaches_fault_step()
    until(lambda: "spare is warm" in run.story, WAIT_S)
    assert "a spare is warm for 1 of 2 hosts" in run.story
    assert "out of memory" in run.story
    check_takes_over(run, 1)


def test_a_warm_spare_says_why_it_restarts_all_the_same(start):
    run = start("script.py ddp", SCRIPT, TWO_HOSTS, env=with_memory(1024))
    run.has_warm_spare()
    (survivor,) = run.hosts[0].memory_in_use(0)
    os.kill(survivor, signal.SIGSTOP)  # so that it cannot finish its step
    kill_tree(run.launchers.pop(1).process.pid)
    until(lambda: "this spare was warm" in run.story, WAIT_S)
    assert "must restart with all other ranks, since rank 0 could not stay" in run.story
    (run.shared / "go").touch()
    run.ends()
