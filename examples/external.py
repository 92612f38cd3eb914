"""Training that torchrun starts and restarts, with its shards and checkpoints coordinated by a cluster.

    DISTROML_GROUP=circle torchrun --standalone --nproc-per-node 2 external.py

Kill a rank, or pass ``--crash-in-epoch 3``, and start the script again: it resumes and prints the same final loss.
"""

import argparse
import asyncio
import io
import os
import signal

import torch
import torch.distributed as dist
from torch import nn

from distroml import TrainingOrchestrator

SHARDS_PER_RANK, BATCH_SIZE, EPOCHS = 6, 128, 6
CHECKPOINTS = "checkpoints"


async def train(crash_in_epoch: int | None) -> None:
    orch = TrainingOrchestrator()
    await orch.register_worker()

    torch.manual_seed(0)
    samples = orch.world_size * SHARDS_PER_RANK * BATCH_SIZE  # DDP needs equal shares
    points = torch.randn(samples, 2)
    inside = (points.norm(dim=1) < 1).long()
    model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)

    epochs_done = 0
    if saved := await orch.load_checkpoint(CHECKPOINTS):
        state = torch.load(io.BytesIO(saved.data))
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        epochs_done = saved.step
        print(f"rank {orch.rank} resumes after {epochs_done} epochs")

    parallel = nn.parallel.DistributedDataParallel(model)
    for epoch in range(epochs_done, EPOCHS):
        for shard in orch.shards(samples, BATCH_SIZE, epoch=epoch):
            batch = slice(shard.start, shard.end)
            optimizer.zero_grad()
            nn.functional.cross_entropy(parallel(points[batch]), inside[batch]).backward()
            optimizer.step()
        if epoch == crash_in_epoch and orch.rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        buffer = io.BytesIO()
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, buffer)
        await orch.save_checkpoint(CHECKPOINTS, buffer.getvalue(), step=epoch + 1)

    if orch.rank == 0:
        print(f"loss {nn.functional.cross_entropy(model(points), inside).item():.9f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--crash-in-epoch", type=int)
    dist.init_process_group("gloo")
    asyncio.run(train(parser.parse_args().crash_in_epoch))
    dist.destroy_process_group()
