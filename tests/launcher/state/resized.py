"""A marked loop in many shapes, which arguments such as ``model=fsdp`` choose. It prints each step's rate and samples.

``FAIL`` names the step after which it raises, and ``KILL`` the one after which rank 0 dies once.
"""

import os
import signal
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import distroml

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

ROWS, GLOBAL_BATCH, EPOCHS, STEPS = 240, 24, 3, 30
shape = dict(word.split("=") for word in sys.argv[1:]).get
dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
width = {"tp": ranks, "2d": 2 - ranks % 2}.get(shape("model"), 1)
reader, readers = rank // width, ranks // width


def parallel(net):
    kind = shape("model", "ddp")
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(net) if ranks > 1 else net
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
    from torch.distributed.tensor import init_device_mesh
    from torch.distributed.tensor import parallel as tp

    if kind == "fsdp1":
        return FullyShardedDataParallel(net, device_id=torch.device("cpu"))
    sizes = (2 - ranks % 2, -1) if kind == "hsdp" else (-1, width)
    sizes = tuple(ranks // max(sizes) if size < 0 else size for size in sizes)
    mesh = init_device_mesh("cpu", sizes, mesh_dim_names=("outer", "inner"))
    if kind in ("tp", "2d"):
        plan = {"0": tp.ColwiseParallel(), "2": tp.RowwiseParallel()}
        tp.parallelize_module(net, mesh["inner"], plan)
    for part in () if kind == "tp" else (net[4], net):
        fully_shard(part, mesh=mesh if kind == "hsdp" else mesh["outer"])
    return net


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(reader, ROWS, readers))


torch.manual_seed(0)
data = torch.randn(ROWS, 7)
net = nn.Sequential(nn.Linear(7, 12), nn.Tanh(), nn.Linear(12, 5), nn.Tanh(), nn.Linear(5, 3))
model = parallel(net)
size = GLOBAL_BATCH // (2 if shape("batch") == "fixed" else readers)
peak = 0.005 * (ranks if shape("batch") == "fixed" else 2)
optimizer = torch.optim.AdamW(model.parameters(), peak, foreach=False)
sampler, workers = DistributedSampler(range(ROWS), readers, reader), int(shape("workers", 0))
if shape("data") == "stream":
    loader = DataLoader(Stream(), size)
elif shape("data") == "blocks":
    loader = DataLoader(range(reader * ROWS // readers, (reader + 1) * ROWS // readers), size)
else:
    loader = DataLoader(
        range(ROWS), size, sampler=sampler, num_workers=workers, persistent_workers=bool(workers)
    )
length = STEPS if shape("data") == "stream" else EPOCHS * len(loader)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: 1 - count / length)
step, position = 0, reader * size


def train(numbers):
    global step
    inputs = data[numbers]
    (model(inputs) - inputs[:, :3].sin()).square().mean().backward()
    if shape("rate") == "own":
        optimizer.param_groups[0]["lr"] = peak * (1 - step / STEPS)
    rate = optimizer.param_groups[0]["lr"]
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    step += 1
    os.write(1, f"step {step} {rate:.6f} {' '.join(map(str, numbers.tolist()))}\n".encode())
    if step == int(os.environ.get("FAIL", 0)):
        dist.barrier()
        raise ValueError("a bug")
    is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    if step == int(os.environ.get("KILL", 0)) and is_first and rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)


def epochs():
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        yield from loader


if shape("loop") == "steps":
    for _, numbers in distroml.steps(STEPS, batches=loader):
        train(numbers)
elif shape("loop") == "generator":
    for numbers in distroml.batches(epochs()):
        train(numbers)
elif shape("loop") == "held":
    epoch, batches = 0, iter(loader)
    for _ in distroml.batches(range(STEPS)):
        if (numbers := next(batches, None)) is None:
            sampler.set_epoch(epoch := epoch + 1)
            numbers = next(batches := iter(loader))
        train(numbers)
elif shape("loop") == "strided":
    for _ in distroml.batches(range(STEPS)):
        numbers, position = torch.arange(position, position + size), position + size * readers
        train(numbers % ROWS)
else:
    for epoch in distroml.epochs(range(EPOCHS)):
        sampler.set_epoch(epoch)
        for numbers in distroml.batches(loader):
            train(numbers)
weights = [part.full_tensor() if hasattr(part, "placements") else part for part in net.parameters()]
assert (rank, ranks) == (dist.get_rank(), dist.get_world_size())
if rank == 0:
    torch.save(torch.cat([part.detach().flatten() for part in weights]), "weights.pt")
dist.barrier()
