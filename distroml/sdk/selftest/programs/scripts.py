"""``scripts NAME DEVICE NUMBER...``: the self-test's distributed training and bandwidth scripts."""

from __future__ import annotations

import os
import statistics
import sys
import time
from collections.abc import Callable

import torch
import torch.distributed as c10d
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import distroml

from . import model, process

REPEATS = 5


def bandwidth(device: torch.device, size_bytes: int) -> None:
    """Time torch's all-reduce and DistroML's ordered sum, and verify their results."""
    world = distroml.communicator("gloo" if device == process.CPU else "nccl")
    pattern = (torch.arange(size_bytes // 4) % 251).float().to(device)
    expected = pattern * sum(range(1, world.world_size + 1))  # small integers add up exactly
    sums: dict[str, Callable[[Tensor], object]] = {
        "all-reduce": c10d.all_reduce,
        "ordered sum": world.all_reduce,
    }
    for name, add in sums.items():
        times, is_right = [], True
        for _ in range(1 + REPEATS):
            values = pattern * (world.rank + 1)
            world.all_reduce(torch.zeros(1, device=device))  # all start together
            process.finish(device)
            start = time.perf_counter()
            add(values)
            process.finish(device)
            times.append(time.perf_counter() - start)
            is_right &= torch.equal(values, expected)
        seconds, machine = statistics.median(times[1:]), process.machine()
        process.record("sum", name=name, seconds=seconds, is_right=is_right, machine=machine)


def elastic(device: torch.device, steps: int, kill_step: int) -> None:
    """Train with ``distroml.elastic``. The last rank kills itself once if the run reaches ``kill_step``."""
    torch.manual_seed(0)
    module = model.transformer(32).to(device)
    optimizer = torch.optim.AdamW(module.parameters())
    run = distroml.elastic(module, optimizer)
    for step in run.steps(steps):
        tokens, targets = model.samples(2, 16, seed=step * run.world_size + run.rank)
        optimizer.zero_grad()
        loss = model.loss_of(module(tokens.to(device)), targets.to(device))
        if (step, run.generation, run.rank) == (kill_step, 1, run.world_size - 1):
            process.record("kill", moment="training")
            process.die()
        loss.backward()
        optimizer.step()
    process.record("weights", digest=process.digest(module.parameters()))


def in_place(device: torch.device, steps: int, kill_step: int) -> None:
    """Train with Accelerate. The last rank kills itself once if the run reaches ``kill_step``."""
    from accelerate import Accelerator  # the other scripts run without it

    process.record("start")
    process.connect(device)
    # On a device that Accelerate does not know, each rank would train alone unless it is taken for a CPU.
    accelerator = Accelerator(cpu=device.type not in ("cuda", "xpu"), device_placement=False)
    torch.manual_seed(0)
    module = model.transformer(32).to(device)
    samples = TensorDataset(*model.samples(2 * steps * accelerator.num_processes, 16))
    module, optimizer, loader = accelerator.prepare(
        module, torch.optim.AdamW(module.parameters()), DataLoader(samples, batch_size=2)
    )
    for _ in distroml.epochs(1):
        for step, (tokens, targets) in enumerate(loader):
            loss = model.loss_of(module(tokens.to(device)), targets.to(device))
            if step == kill_step and accelerator.is_last_process and _is_first_start():
                process.record("kill", moment="training")
                process.die()
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
    process.record("weights", digest=process.digest(module.parameters()))
    accelerator.end_training()


def _is_first_start() -> bool:
    return os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"


def ddp(device: torch.device, steps: int, width: int, context: int, batch: int) -> None:
    """Time the workload of ``adapter.Timed`` with plain DDP and torch's default kernels. ``batch`` is per rank."""
    torch.use_deterministic_algorithms(False)
    process.connect(device)
    module = DistributedDataParallel(model.transformer(width).to(device))
    optimizer = torch.optim.AdamW(module.parameters(), fused=True)
    tokens, targets = model.samples(batch, context)
    lap = process.stopwatch()
    for step in range(steps):
        if os.environ["RANK"] == "0":
            lap(step + 1 == steps, device)
        optimizer.zero_grad()
        loss = model.loss_of(module(tokens.to(device)), targets.to(device))
        loss.backward()
        optimizer.step()
        loss.item()  # an adapter reports it too
    c10d.destroy_process_group()


SCRIPTS: dict[str, Callable[..., None]] = {
    "bandwidth": bandwidth,
    "elastic": elastic,
    "in_place": in_place,
    "ddp": ddp,
}

if __name__ == "__main__":
    SCRIPTS[sys.argv[1]](process.script_device(sys.argv[2]), *map(int, sys.argv[3:]))
