"""An ordinary DDP script with epochs and a DataLoader, and without checkpoints. The tutorial uses it.

distroml-run --nproc-per-node 2 classify.py
"""

import hashlib
import os
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
rank = dist.get_rank()
print(f"rank {rank} has pid {os.getpid()}\n", end="", flush=True)  # one write, so lines do not mix

torch.manual_seed(0)
points = torch.randn(3200, 32)
dataset = TensorDataset(points, (points.sin() @ torch.randn(32, 10)).argmax(dim=1))
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=64, sampler=sampler)

layers = nn.Sequential(nn.Linear(32, 128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10))
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)

for epoch in range(1, 9):
    sampler.set_epoch(epoch)
    total = 0.0
    for inputs, labels in loader:
        loss = nn.functional.cross_entropy(model(inputs), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
        time.sleep(0.05)  # stands for a larger model, and leaves time to kill a rank
    if rank == 0:
        print(f"epoch {epoch}: loss {total / len(loader):.4f}", flush=True)

if rank == 0:
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    print(f"weights: {hashlib.sha256(repr(weights).encode()).hexdigest()[:16]}")
dist.destroy_process_group()
