"""An elastic script that prints its final weights. Each step takes long while the file PACED_WHILE exists."""

import os
import time
from pathlib import Path

import torch

import distroml

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
run = distroml.elastic(model, optimizer)
for step in run.steps(100):
    if Path(os.environ["PACED_WHILE"]).exists():
        time.sleep(1.0)
    optimizer.zero_grad()
    model(torch.sin(torch.arange(4.0) + step + run.rank)).sum().backward()
    optimizer.step()
print("weights", model.weight.tolist())
