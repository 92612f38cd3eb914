"""Trains a small model in marked loops, suffers the faults that its arguments name, and prints each rank's weights.

An argument such as ``flip:1:9`` strikes rank 1 in step 9, in the first start or in the one that a fourth field numbers.
With ``always`` there, it strikes in every start. A ``wait`` lasts until there is a file ``go``.
"""

import copy
import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import distroml

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

WORDS = {word for word in sys.argv[1:] if ":" not in word}
FAULTS = [[*word.split(":"), "0"][:4] for word in sys.argv[1:] if ":" in word]
BAD_SAMPLE = 37

device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
if device.type != "cpu":
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
dist.init_process_group(dist.get_default_backend_for_device(device))
rank, size = dist.get_rank(), dist.get_world_size()


def strikes(kind, step):
    start = os.environ["TORCHELASTIC_RESTART_COUNT"]
    return any([kind, str(rank), str(step), when] in FAULTS for when in (start, "always"))


def local(tensor):
    return getattr(tensor, "_local_tensor", tensor).detach()


def wrap(net):
    if "hsdp" in WORDS:
        names = "replicate", "shard"
        mesh = dist.init_device_mesh(device.type, (size // 2, 2), mesh_dim_names=names)
        return fully_shard(net, mesh=mesh)
    if "fsdp2" in WORDS:
        return fully_shard(net, mesh=dist.init_device_mesh(device.type, (size,)))
    return DistributedDataParallel(net)


def train(batch, step):
    while strikes("wait", step) and not Path("go").exists():
        time.sleep(0.1)
    if strikes("break", step):  # only for new processes, such as a probe
        Path(os.environ.pop("STANDIN_HOST"), f"broken-{os.environ['STANDIN_GPUS']}").touch()
    is_local = "local-sgd" in WORDS and step > 22
    model.require_backward_grad_sync = not is_local
    output = model(batch.to(device))
    loss = output.square().mean()
    if strikes("loss", step):
        loss = loss * float("nan")
    if strikes("gradient", step):
        loss = loss + (output * 0).abs().sqrt().sum()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if is_local and step % 4 == 0:
        for weight in net.parameters():
            dist.all_reduce(weight.data.div_(size))
    if strikes("flip", step):
        local(net[0].weight).view(torch.int32)[0, :1].bitwise_xor_(1 << 12)
    if "reloads" in WORDS and not all(weight.isfinite().all() for weight in before):
        net.load_state_dict(initial)
    before[:] = [weight.detach().clone() for weight in net.parameters() if "reloads" in WORDS]


torch.manual_seed(0)
net = nn.Sequential(nn.Linear(8, 256), nn.Tanh(), nn.Dropout(0.1), nn.Linear(256, 2)).to(device)
initial, before = copy.deepcopy(net.state_dict()), []
model = wrap(net)
optimizer = torch.optim.SGD(net.parameters(), 0.01, momentum=0.9 * ("reloads" not in WORDS))
samples = torch.rand(64 * size, 8)
samples[BAD_SAMPLE, 0] = float("nan") if "bad-sample" in WORDS else 0
sampler = DistributedSampler(TensorDataset(samples))
loader = DataLoader(sampler.dataset, 4, sampler=sampler, num_workers=int("workers" in WORDS))
save, step = Path("last.pt"), 0
if "saves" in WORDS:
    if save.exists():
        step, weights = torch.load(save)
        net.load_state_dict(weights)
    for done, (batch,) in distroml.steps(
        step, 32, batches=loader, model=model, optimizer=optimizer
    ):
        train(batch, done + 1)
        if rank == 0 and done % 5 == 4:
            torch.save((done + 1, net.state_dict()), save)
else:
    for epoch in distroml.epochs(2):
        sampler.set_epoch(epoch)
        for (batch,) in distroml.batches(loader):
            train(batch, step := step + 1)
data = b"".join(local(weight).cpu().numpy().tobytes() for weight in net.parameters())
is_finite = all(local(weight).isfinite().all() for weight in net.parameters())
os.write(1, f"result {rank} {hashlib.sha256(data).hexdigest() if is_finite else 'nan'}\n".encode())
dist.barrier()
os._exit(0)  # plain torch may abort as it frees a Gloo group
