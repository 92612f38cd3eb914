"""In the manner of PyTorch's DDP tutorial series: one snapshot, which the first rank of each node writes over after each epoch."""

import os

import probe
import torch
import torch.distributed as dist
import toy
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
model, epochs_done = toy.model(), 0
if os.path.exists("snapshot.pt"):
    weights, epochs_done = torch.load("snapshot.pt")
    model.load_state_dict(weights)
ddp = DistributedDataParallel(model)
optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
data = toy.dataset()
loader = DataLoader(data, toy.BATCH_SIZE, sampler=DistributedSampler(data))

for epoch in range(epochs_done, toy.EPOCHS):
    loader.sampler.set_epoch(epoch)
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = cross_entropy(ddp(inputs), labels)
        loss.backward()
        optimizer.step()
    print(f"[GPU{os.environ['RANK']}] Epoch {epoch} | Loss: {loss:.4f}")
    if os.environ["LOCAL_RANK"] == "0":
        torch.save((model.state_dict(), epoch + 1), "snapshot.pt")

probe.report(model)
dist.destroy_process_group()
