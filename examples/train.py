"""An ordinary torchrun script that saves a checkpoint periodically and resumes from it.

torchrun --nproc-per-node 4 train.py
distroml-run --nproc-per-node 4 train.py
distroml submit --workers 4 -- python train.py
"""

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.003)
parser.add_argument("--steps", type=int, default=5000)
args = parser.parse_args()

dist.init_process_group("gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()
print(f"rank {rank} has pid {os.getpid()}\n", end="")  # in one write, or the ranks' lines may mix
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 1))
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)

done = 0
if os.path.exists("checkpoint.pt"):
    saved = torch.load("checkpoint.pt")
    layers.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["step"]
    print(f"resuming after step {done}")

for step in range(done + 1, args.steps + 1):
    batches = torch.Generator().manual_seed(step * world_size + rank)
    inputs = torch.randn(64, 16, generator=batches)
    loss = nn.functional.mse_loss(model(inputs), inputs.sin().sum(dim=1, keepdim=True))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if rank == 0 and (step % 100 == 0 or step == args.steps):
        print(f"step {step}: loss {loss.item():.4f}")
        saved = {"model": layers.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(saved, "checkpoint.tmp")
        os.replace("checkpoint.tmp", "checkpoint.pt")  # so that a kill never leaves half a save

dist.destroy_process_group()
