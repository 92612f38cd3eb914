"""In the manner of Lightning Fabric's examples."""

import os

import probe
import torch
import toy
from lightning.fabric import Fabric
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

fabric = Fabric(accelerator="cpu", strategy="ddp", devices=toy.RANKS)
fabric.launch()
model = toy.model()
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=0.01))
loader = fabric.setup_dataloaders(DataLoader(toy.dataset(), toy.BATCH_SIZE))
state = {"model": model, "optimizer": optimizer, "step": 0}
if os.path.exists("state.ckpt"):
    fabric.load("state.ckpt", state)

while state["step"] < toy.EPOCHS * len(loader):
    for inputs, labels in loader:
        loss = cross_entropy(model(inputs), labels)
        fabric.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        state["step"] += 1
        fabric.print(f"step={state['step']} loss={loss:.4f}")
    fabric.save("state.ckpt", state)

probe.report(model)
