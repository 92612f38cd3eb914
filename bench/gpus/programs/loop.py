"""A marked DDP loop. Under torchrun, the mark only yields the numbers of the steps."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import distroml
from bench.gpus.programs import marks


def main() -> None:
    marks.passed("imports")
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    layer = torch.nn.Linear(8, 8, bias=False)
    torch.nn.init.zeros_(layer.weight)  # the only value whose checksum hollow kernels get right
    model = DistributedDataParallel(layer.to(device), device_ids=[device])
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    marks.passed("setup")
    for step in distroml.batches(range(100_000)):
        loss = model(torch.rand(4, 8, device=device)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        marks.stepped(step + 1)


if __name__ == "__main__":
    main()
