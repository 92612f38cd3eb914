"""In the manner of Accelerate's examples: a folder for each epoch, to which every rank adds its random state."""

from pathlib import Path

import probe
import torch
import toy
from accelerate import Accelerator
from torch.nn.functional import cross_entropy, dropout
from torch.utils.data import DataLoader

accelerator = Accelerator(cpu=True)
model = toy.model()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = DataLoader(toy.dataset(), toy.BATCH_SIZE)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
epochs_done = len(list(Path().glob("epoch_*")))
if epochs_done:
    accelerator.load_state(f"epoch_{epochs_done - 1}")

for epoch in range(epochs_done, toy.EPOCHS):
    for inputs, labels in loader:
        loss = cross_entropy(model(dropout(inputs, 0.1)), labels)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    accelerator.print(f"epoch {epoch}:", {"loss": loss.item()})
    accelerator.save_state(f"epoch_{epoch}")

probe.report(model)
accelerator.end_training()
