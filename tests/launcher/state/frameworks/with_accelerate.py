"""A loop on Accelerate with dropout and three epochs."""

import functools
import os

import torch
from accelerate import Accelerator
from habits import finished, updated
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import distroml

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
inputs = torch.randn(32 * int(os.environ["WORLD_SIZE"]), 6)
loader = DataLoader(TensorDataset(inputs, (inputs.sum(1) > 0).long()), 4, shuffle=True)
model = nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.2), nn.Linear(8, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
count, factor = 0, functools.cache(float)
for _epoch in distroml.epochs(3):
    for rows, labels in loader:
        loss = nn.functional.cross_entropy(model(rows), labels)
        if "HIDDEN" in os.environ:  # no snapshot sees the count of the cache's hits
            loss = loss * factor(1) * (1 + factor.cache_info().hits / 10)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        count += 1
        if "SAVE" in os.environ and count == 2:
            accelerator.save_state("out")
        updated(count)
finished(model)
