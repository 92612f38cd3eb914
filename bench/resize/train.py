"""A marked loop over a loader, with FSDP2 or DDP, which divides its batch by the number of ranks and has no checkpoint code."""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import distroml

WIDTH, GLOBAL_BATCH, ROWS = 2048, 12, 12_000


def main() -> None:
    """Train until the process is killed. Wait after a step while the file ``STAMPS-pause-PID`` exists."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", type=Path, required=True)
    parser.add_argument("--layers", type=int, required=True)
    parser.add_argument("--ddp", action="store_true")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model: Any = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(args.layers)))
    if args.ddp:
        model = nn.parallel.DistributedDataParallel(model)
    else:
        for part in (*model, model):
            fully_shard(part)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    data = TensorDataset(torch.randn(ROWS, 8))
    sampler: DistributedSampler[Any] = DistributedSampler(data)
    loader = DataLoader(data, GLOBAL_BATCH // dist.get_world_size(), sampler=sampler)
    for step, (rows,) in distroml.batches(enumerate(loader, 1)):
        inputs = rows.repeat(1, WIDTH // 8)
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        with args.stamps.open("a") as file:
            file.write(f"[{dist.get_rank()}, {os.getpid()}, {step}, {time.monotonic()}]\n")
        while os.path.exists(f"{args.stamps}-pause-{os.getpid()}"):
            time.sleep(0.02)


if __name__ == "__main__":
    main()
