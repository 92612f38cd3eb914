"""A typical torchrun training script. With ``--elastic`` it uses ``distroml.elastic`` instead of DDP.

The file is submitted on its own, so it imports nothing from ``bench``. Each rank records the time of its first and
every tenth step in ``--stamps``, so all launchers are timed in the same way.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

STEPS = 100_000
STAMP_EVERY = 10
SAVE_EVERY = 20
FEATURES, HIDDEN, CLASSES, BATCH = 64, 1000, 10, 16


def main() -> None:
    """Train a million parameters under AdamW."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--stamps", type=Path, required=True)
    parser.add_argument("--snapshot", type=Path, default=Path("snapshot.pt"))
    parser.add_argument("--elastic", action="store_true")
    args = parser.parse_args()
    torch.manual_seed(0)
    hidden = (nn.Linear(FEATURES, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, HIDDEN), nn.ReLU())
    model = nn.Sequential(*hidden, nn.Linear(HIDDEN, CLASSES))
    optimizer = torch.optim.AdamW(model.parameters())
    steps = _elastic(model, optimizer) if args.elastic else _ddp(model, optimizer, args.snapshot)
    for number, (rank, step) in enumerate(steps):
        if number % STAMP_EVERY == 0:
            with args.stamps.open("a") as file:
                file.write(f"[{rank}, {os.getpid()}, {step}, {time.monotonic()}]\n")


def _ddp(model: nn.Module, optimizer: Optimizer, snapshot: Path) -> Iterator[tuple[int, int]]:
    dist.init_process_group("gloo")
    rank, first = dist.get_rank(), 0
    if snapshot.exists():
        first, weights, moments = torch.load(snapshot)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    module = DistributedDataParallel(model)
    for step in range(first, STEPS):
        _step(module, optimizer)
        yield rank, step
        if rank == 0 and (step + 1) % SAVE_EVERY == 0:
            fresh = snapshot.with_suffix(".tmp")
            torch.save((step + 1, model.state_dict(), optimizer.state_dict()), fresh)
            fresh.replace(snapshot)


def _elastic(model: nn.Module, optimizer: Optimizer) -> Iterator[tuple[int, int]]:
    import distroml

    run = distroml.elastic(model, optimizer)
    for step in run.steps(STEPS):
        _step(model, optimizer)
        if not run.interrupted:
            yield run.rank, step


def _step(module: nn.Module, optimizer: Optimizer) -> None:
    inputs = torch.randn(BATCH, FEATURES)
    optimizer.zero_grad()
    nn.functional.cross_entropy(module(inputs), inputs[:, :CLASSES].argmax(1)).backward()
    optimizer.step()


if __name__ == "__main__":
    main()
