"""An Accelerate loop that loses no step when a worker dies. Its only change: ``distroml.epochs`` replaces ``range``.

distroml submit --workers 2 --in-place -- python train_accelerate.py
"""

import argparse
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset, random_split

import distroml

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=4)
options = parser.parse_args()

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
set_seed(0)
points = torch.randn(1280, 16)
training, held_out = random_split(TensorDataset(points, points[:, :4].argmax(1)), [1024, 256])
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
model, optimizer, batches, held_out_batches = accelerator.prepare(
    model, optimizer, DataLoader(training, 16, shuffle=True), DataLoader(held_out, 32)
)

# Checkpoints are only needed when all workers are lost at once.
done = len(list(Path().glob("epoch_*")))
if done:
    accelerator.load_state(f"epoch_{done - 1}")

for epoch in distroml.epochs(done, options.epochs):
    model.train()
    for inputs, labels in batches:
        with accelerator.accumulate(model):
            accelerator.backward(cross_entropy(model(inputs), labels))
            optimizer.step()
            optimizer.zero_grad()
    model.eval()
    right = 0
    for inputs, labels in held_out_batches:
        with torch.no_grad():
            right += accelerator.gather_for_metrics(model(inputs).argmax(1) == labels).sum().item()
    accelerator.print(f"epoch {epoch}: accuracy {right / len(held_out):.4f}")
    accelerator.save_state(f"epoch_{epoch}")
accelerator.end_training()
