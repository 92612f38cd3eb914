"""Trains a small model on two ranks with the habits that its arguments name, and prints a digest of each rank's weights."""

import contextlib
import hashlib
import itertools
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

HABITS = set(sys.argv[1:])
if "marked" in HABITS:
    import distroml

device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
if device.type != "cpu":
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
dist.init_process_group(dist.get_default_backend_for_device(device))
rank = dist.get_rank()


def wrap(net):
    if "fsdp2" in HABITS:
        return fully_shard(net, mesh=dist.init_device_mesh(device.type, (2,)))
    if "tensor-parallel" in HABITS:
        plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
        return parallelize_module(net, dist.init_device_mesh(device.type, (2,)), plan)
    if "sequence-parallel" in HABITS:
        dist.new_group([0, 1])
    if "experts" in HABITS:
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["0.weight"])
    net[0].requires_grad_("unfreezes" not in HABITS)
    model = DistributedDataParallel(net)
    net[0].requires_grad_()
    if "post-local-sgd" in HABITS:
        state = post_localSGD_hook.PostLocalSGDState(None, dist.new_subgroups(1)[0], 1)
        model.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
    if "power-sgd" in HABITS:
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return model


def optimizer_of(net):
    if "zero" in HABITS:
        return ZeroRedundancyOptimizer(net.parameters(), torch.optim.AdamW, lr=0.01)
    optimizer = torch.optim.AdamW(net.parameters(), 0.01, foreach=False)
    for weight in net.parameters() if "resumes-alone" in HABITS and rank == 0 else ():
        moments = {name: torch.ones_like(weight) for name in ("exp_avg", "exp_avg_sq")}
        optimizer.state[weight] = {"step": torch.tensor(500.0), **moments}
    return optimizer


def loader_of(size):
    shares_batches = HABITS & {"unsharded", "tensor-parallel", "sequence-parallel"}
    samples = TensorDataset(torch.rand(size, 8))
    return DataLoader(
        samples, 4, sampler=DistributedSampler(samples, 2, 0 if shares_batches else rank)
    )


def backward(batch, step, *, is_last):
    is_local = "local-sgd" in HABITS or not is_last
    with model.no_sync() if is_local else contextlib.nullcontext():
        loss = (net if "bypass" in HABITS else model)(batch.to(device)).square().mean()
        if step > 12 and HABITS & {"overflows", "nan-skipped"}:
            loss = loss + (net[0].bias[0] * 0).abs().sqrt()
        scaler.scale(loss).backward()


def train(batch, step):
    parts = batch.chunk(2 if "accumulates" in HABITS else 1)
    for part in parts:
        backward(part, step, is_last=part is parts[-1])
    if "nan-skipped" not in HABITS or nn.utils.clip_grad_norm_(net.parameters(), 1).isfinite():
        scaler.step(optimizer)
        scaler.update()
        if rank == 0 or "schedules-alone" not in HABITS:
            scheduler.step()
    if HABITS & {"local-sgd", "post-local-sgd"}:
        averager.average_parameters(optimizer.param_groups)
    optimizer.zero_grad()
    if "flips-bit" in HABITS and (rank, step) == (1, 5):
        net[2].bias.data.view(torch.int32)[0] ^= 1 << 10
    time.sleep(0.02 * ("endless" in HABITS))


torch.manual_seed(0)
net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2)).to(device)
model = wrap(net)
optimizer = optimizer_of(net)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
scaler = torch.amp.GradScaler(device.type, enabled=bool(HABITS & {"scales", "overflows"}))
averager = PeriodicModelAverager(40 if "post-local-sgd" in HABITS else 8)
loader, validation, step = loader_of(96), loader_of(32), 0
epochs = range(10**6 if "endless" in HABITS else 5)
for epoch in distroml.epochs(epochs) if "marked" in HABITS else epochs:
    if "no-epoch" not in HABITS:
        loader.sampler.set_epoch(epoch)
    batches = itertools.islice(loader, 9 - rank) if "joins" in HABITS else loader
    with model.join() if "joins" in HABITS else contextlib.nullcontext():
        for (batch,) in distroml.batches(loader) if "marked" in HABITS else batches:
            train(batch, step := step + 1)
    with torch.no_grad():
        for (batch,) in validation if "validates" in HABITS else ():
            model(batch.to(device))
weights = (getattr(one, "_local_tensor", one).detach().cpu().numpy() for one in net.parameters())
os.write(
    1, f"{rank} {hashlib.sha256(b''.join(one.tobytes() for one in weights)).hexdigest()}\n".encode()
)
dist.barrier()
dist.destroy_process_group()
