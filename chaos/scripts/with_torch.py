"""One small model, trained by DistributedDataParallel with saves of its own, or by ``distroml.elastic``."""

from __future__ import annotations

import argparse
import hashlib
import io
import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist

import distroml
from chaos.scripts import saves
from chaos.scripts.witness import Witness

STEP_S = 0.04
SAVE_EVERY = 25
PEER_TIMEOUT = timedelta(seconds=30)
"""The collective timeout. It keeps recovery within its limit, although DistroML waits longer after each hang."""


def with_ddp(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> int:
    """Train with DDP and periodic saves, and return this process's rank."""
    witness = Witness()
    done, state, _ = saves.resume(witness)
    witness.fork_child()
    if done:
        weights, moments = torch.load(io.BytesIO(bytes.fromhex(state)))
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    dist.init_process_group("gloo", timeout=PEER_TIMEOUT)
    rank, parallel = int(os.environ["RANK"]), torch.nn.parallel.DistributedDataParallel(model)
    for step in range(done + 1, steps + 1):
        _step(parallel, optimizer, step, rank)
        witness.beat()
        if step % SAVE_EVERY == 0:
            saved = io.BytesIO()
            torch.save([model.state_dict(), optimizer.state_dict()], saved)
            own = [0] if rank == 0 else []
            saves.write(saves.Save(step, saved.getvalue().hex()), own, 1, dist.barrier)
    dist.destroy_process_group()
    return rank


def with_elastic(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> int:
    """Train with ``distroml.elastic`` and return the final rank.

    Survivors are meant to outlive their generation, so they write no heartbeats.
    """
    Witness().found(step=None)
    run = distroml.elastic(model, optimizer)
    for step in run.steps(steps):
        _step(model, optimizer, step, run.rank)
    return run.rank


def _step(model: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int, rank: int) -> None:
    time.sleep(STEP_S)
    points = torch.randn(16, 8, generator=torch.Generator().manual_seed(1000 * step + rank))
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(points), points.sin()).backward()
    optimizer.step()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--elastic", action="store_true")
    args = parser.parse_args()
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 8))
    optimizer = torch.optim.AdamW(model.parameters())
    train = with_elastic if args.elastic else with_ddp
    if train(model, optimizer, args.steps) == 0:
        weights = [parameter.tolist() for parameter in model.parameters()]
        saves.write_result(hashlib.sha256(repr(weights).encode()).hexdigest())


if __name__ == "__main__":
    main()
