"""In the manner of nanoGPT: resumes only when told to, from a file that rank 0 writes over in place."""

import os
import sys

import probe
import torch
import torch.distributed as dist
import toy
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

config = {"init_from": "scratch", "learning_rate": 0.01, "max_iters": 30, "eval_interval": 10}
config |= dict(argument.removeprefix("--").split("=") for argument in sys.argv[1:])
for key, value in config.items():
    print(f"{key} = {value}")

dist.init_process_group("gloo")
rank = int(os.environ["RANK"])
if rank == 0:
    os.makedirs("out", exist_ok=True)
model, data, done = toy.model(), toy.dataset(), 0
optimizer = torch.optim.AdamW(model.parameters(), lr=config["learning_rate"])
if config["init_from"] == "resume":
    weights, moments, done = torch.load("out/ckpt.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
ddp = DistributedDataParallel(model)

for iteration in range(done + 1, config["max_iters"] + 1):
    torch.manual_seed(iteration * toy.RANKS + rank)
    inputs, labels = data[torch.randint(len(data), (toy.BATCH_SIZE,))]
    loss = cross_entropy(ddp(inputs), labels)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if rank == 0:
        print(f"iter {iteration}: loss {loss:.4f}")
        if iteration % config["eval_interval"] == 0:
            torch.save((model.state_dict(), optimizer.state_dict(), iteration), "out/ckpt.pt")

probe.report(model)
dist.destroy_process_group()
