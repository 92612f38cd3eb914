"""The regression in marked loops, under DistributedDataParallel or FSDP2. It has no checkpoint code."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import distroml
from chaos.launcher.scripts import rank, regression
from chaos.launcher.scripts.model import SAMPLES


def main() -> None:
    options = rank.options()
    dist.init_process_group("gloo", timeout=timedelta(seconds=options.timeout))
    world, network = dist.get_world_size(), regression.build()
    model: Any
    if options.sharded:
        model = fully_shard(network, mesh=init_device_mesh("cpu", (world,)))
    else:
        model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer, schedule = regression.optimizer_for(model)
    loader = regression.loader_for(dist.get_rank(), world, options.batch or SAMPLES // world)
    step, _ = rank.load(resume=False)
    epochs = range(options.steps // regression.STEPS_PER_EPOCH)
    for epoch in distroml.epochs(epochs, every=options.every):
        loader.sampler.set_epoch(epoch)
        for numbers in distroml.batches(loader):
            step += 1
            rank.compute(min(step, options.steps))  # too many steps must not wait at the last gate
            regression.learn(numbers, model, optimizer, schedule)
            rank.witness("stepped", step, samples=numbers.tolist())
    parts: list[Any] = [*network.parameters()]
    weights = torch.cat([(part.full_tensor() if options.sharded else part).flatten() for part in parts])  # fmt: skip
    dist.barrier()
    rank.witness("finished", step, weight=0, weights=weights.tolist())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
