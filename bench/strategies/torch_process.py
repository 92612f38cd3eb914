"""Trains a job with torch's own DDP, ZeroRedundancyOptimizer or FSDP2. Each run forks fresh ranks, as our nodes do."""

from __future__ import annotations

import asyncio
import multiprocessing
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from bench.memory.gauge import Gauge
from bench.players import take_orders
from bench.processes import die_with_parent
from bench.strategies.probe import Probe
from bench.strategies.torchrun_fsdp import shard
from bench.torchrun_ddp import Training
from distroml.spec import JobSpec, parse_spec


async def train(side: str, spec_json: str, directory: str, gauged: bool = False) -> float:
    """Train to completion, with probes or gauges that write to ``directory``, and return the last loss."""
    spec = parse_spec(spec_json.encode())
    losses: multiprocessing.SimpleQueue[float] = multiprocessing.get_context("fork").SimpleQueue()
    with tempfile.TemporaryDirectory(dir=directory) as place:

        def live(rank: int) -> None:
            die_with_parent()
            dist.init_process_group("gloo", f"file://{place}/meet", rank=rank, world_size=ranks)
            losses.put(_train(side, spec, Path(directory), gauged))
            dist.barrier()

        ranks = spec.resources.workers
        torch.multiprocessing.start_processes(live, nprocs=ranks, start_method="fork")
    return float(sum(losses.get() for _ in range(ranks)) / ranks)


def _train(side: str, spec: JobSpec, directory: Path, gauged: bool) -> float:
    probe = Gauge(directory) if gauged else Probe(directory, spec.steps or 0)
    prepare = shard if side == "FSDP2" else None
    training = Training(spec, dist.get_rank(), dist.get_world_size(), prepare)
    module, optimizer = training.model, training.optimizer
    if side != "FSDP2":
        module = DistributedDataParallel(module, gradient_as_bucket_view=True)
    if side == "ZeroRedundancyOptimizer":
        options = {name: optimizer.defaults[name] for name in ("lr", "weight_decay", "fused")}
        optimizer = ZeroRedundancyOptimizer(module.parameters(), type(optimizer), **options)
    for step in range(training.total_steps):
        optimizer.zero_grad(set_to_none=True)
        loss = training.loss(module, step)
        loss.backward()
        optimizer.step()
        probe.after_step(step + 1)
    return float(loss.detach())


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.optim.AdamW([torch.zeros(1)])  # keep its lazy imports out of the ranks' memory
    asyncio.run(take_orders({"train": train}))
