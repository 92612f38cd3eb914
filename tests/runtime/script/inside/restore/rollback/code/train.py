"""An ordinary script, but for the line with ``distroml.steps``, which ``--plain`` replaces by what it stands for.

The widths do not divide by the ranks. It has dropout, accumulation, clipping, a frozen layer, a buffer and a generator that
differ by rank, and variables that it has not registered.
"""

import argparse
import hashlib
import itertools
import os
import random
import shutil
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import distroml

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

WIDTH = 18
SHARED = Path(os.environ.get("SHARED", "."))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(2 * WIDTH, WIDTH)
        self.register_buffer("mean", torch.zeros(()), persistent=False)

    def forward(self, x):
        self.mean.lerp_(x.detach().float().mean(), 0.1)
        hidden = nn.functional.dropout(self.down(self.up(x).relu()), 0.1, self.training)
        return x + hidden - self.mean.to(x.dtype)


class Noisy(Dataset):
    def __len__(self):
        return 88

    def __getitem__(self, index):
        x = torch.linspace(-1, 1, WIDTH) * index / 40 + torch.randn(WIDTH) * 0.1
        return x, x.roll(1).sin()


def build(layout, device):
    """Return the model, and this rank's number among so many that read different data."""
    torch.manual_seed(0)
    model = nn.Sequential(Block(), Block(), Block()).to(device)
    model[1].requires_grad_(False)
    rank, ranks = dist.get_rank(), dist.get_world_size()
    if layout == "ddp":
        return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.003), rank, ranks
    shape = (ranks // 2, 2) if layout in ("hsdp", "tp") else (ranks,)
    mesh = dist.init_device_mesh(device, shape, mesh_dim_names=("outer", "inner")[: len(shape)])
    if layout == "tp":
        for block in model:
            plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
            parallelize_module(block, mesh["inner"], plan)
        mesh, rank, ranks = mesh["outer"], rank // 2, ranks // 2
    for block in model if layout == "compiled" else ():
        block.compile(backend="aot_eager")
    policy = MixedPrecisionPolicy(torch.bfloat16 if layout == "bf16" else None, torch.float32)
    for module in (*model, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return model, rank, ranks


def epochs(loader):
    for epoch in itertools.count():
        loader.sampler.set_epoch(epoch)
        yield from loader


def save(model, optimizer, step, group):
    """Save every second time in the background, and keep the last three."""
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    for old in sorted(Path("out").glob("step-*"))[:-2] if dist.get_rank() == 0 else ():
        shutil.rmtree(old)
    if step % 2:
        return dcp.async_save(state, checkpoint_id=f"out/step-{step:05}", process_group=group)
    dcp.save(state, checkpoint_id=f"out/step-{step:05}")
    return None


def digest(model, optimizer, group, *values):
    own = hashlib.sha256(repr(values).encode())
    moments = [one for state in optimizer.state.values() for one in state.values()]
    for one in (*model.state_dict().values(), *model.buffers(), *moments):
        local = one.to_local() if isinstance(one, DTensor) else one
        own.update(local.detach().float().cpu().numpy().tobytes())
    parts = [None] * dist.get_world_size()
    dist.all_gather_object(parts, own.digest(), group)
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def pause(step):
    """Tell the test of a step, and wait until it allows the next."""
    if dist.get_rank() == 0:
        with (SHARED / "steps").open("a") as file:
            file.write(f"{step}\n")
    time.sleep(0.02)
    while (SHARED / "allowed").exists() and int((SHARED / "allowed").read_text()) <= step:
        time.sleep(0.02)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("layout")
    parser.add_argument("steps", type=int)
    parser.add_argument("--every", type=int)
    parser.add_argument("--save-every", type=int)
    parser.add_argument("--loaders", type=int, default=0)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--plain", action="store_true")
    options = parser.parse_args()
    device = options.device
    if device != "cpu":
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)  # the test's nodes know of no GPUs
        torch.accelerator.set_device_index(int(os.environ["RANK"]))
    dist.init_process_group(dist.get_default_backend_for_device(device))
    group = dist.new_group(backend="gloo")
    model, replica, replicas = build(options.layout, device)
    torch.manual_seed(1 + replica)
    random.seed(replica)
    optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], 1e-2)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    data = Noisy()
    sampler = DistributedSampler(data, replicas, replica)
    loader = DataLoader(data, 4, sampler=sampler, num_workers=options.loaders)
    losses, best, saving, jitter = [], float("inf"), None, random.Random(replica)
    if options.plain:
        steps = zip(range(options.steps), epochs(loader), strict=False)
    else:
        state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        steps = distroml.steps(options.steps, every=options.every, batches=loader, **state)
    for step, (x, y) in steps:
        for part, target in zip(x.to(device).chunk(2), y.to(device).chunk(2), strict=True):
            scale = jitter.uniform(0.9, 1.1) * random.uniform(0.9, 1.1)
            loss = (model(part * scale).float() - target).square().mean()
            loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        losses.append(loss.item())
        best = min(best, losses[-1])
        if options.save_every and (step + 1) % options.save_every == 0:
            if saving:
                saving.result()
            saving = save(model, optimizer, step + 1, group)
        if not options.plain:
            pause(step + 1)
    if saving:
        saving.result()
    found = digest(model, optimizer, group, losses, best)
    if dist.get_rank() == 0:
        print("digest", found, flush=True)
    dist.barrier(group)
    os._exit(0)  # plain torch may hang as it frees a Gloo group


main()
