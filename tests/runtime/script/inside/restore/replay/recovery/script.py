"""Trains on GPUs a model whose weights, state and collectives take several rounds. Its arguments are its features."""

from __future__ import annotations

import atexit
import copy
import hashlib
import os
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.restore.replay.collectives import device_rounds
from distroml.runtime.script.inside.restore.replay.hooks import placement
from distroml.runtime.script.inside.restore.replay.recovery import gpus, plan
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from tests.runtime.script.inside.restore.replay.traps import trap

FEATURES = set(sys.argv[1:])
STEPS, WIDTH, ROUND_BYTES = 7, 96, 16 * 1024
LENGTH = 10_001
"""The length of a tensor that takes three rounds, of which the last is short and odd."""


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
        self.columns = nn.Parameter(torch.rand(WIDTH, WIDTH).t())
        self.register_buffer("queue", torch.rand(LENGTH))

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        values = self.layers(self.frozen(values)) @ self.columns + self.queue[:WIDTH]
        self.queue.add_(values.detach().mean())
        return values


def collectives(loss: torch.Tensor) -> list[torch.Tensor]:
    """Make each kind of large collective, with results that stay on the GPU and with larger ones."""
    results = []
    for length in (1001, LENGTH):
        own = torch.arange(length, device=device) % 7 * loss
        total, sent, columns = own.clone(), own.clone(), own.repeat(2, 1).t()
        works = [dist.all_reduce(total, async_op=True), dist.broadcast(sent, 1, async_op=True)]
        rows, joined = [torch.empty_like(own) for _ in range(size)], own.repeat(size)
        dist.all_gather(rows, own)
        getattr(dist, "all_gather_single", dist.all_gather_into_tensor)(joined, own)
        for work in works:
            work.wait()
        if controller.recovery.is_active:  # the stand-in for NCCL takes only contiguous tensors
            dist.broadcast(columns, 1)
            assert columns[:, 1].equal(sent)
        with torch.inference_mode():
            dist.broadcast(inferred := own + 1, 0)
        results += [total, sent, joined, inferred, *rows]
    return results


def once(name: str) -> bool:
    """Return True in only one call of the whole job, and only with the feature ``name``."""
    if name not in FEATURES or Path(name).exists():
        return False
    Path(name).touch()
    return True


def inject(fault: str) -> None:
    Path(os.environ["STANDIN_HOST"], f"fault-{fault}").touch()


def broadcast_round(call, *arguments):
    rounds[step] = rounds.get(step, 0) + 1
    if rounds[step] == 2:
        trap(f"broadcast {step}")
        if (step, rank) == (3, 0) and once("link_fails_in_broadcast"):
            inject("link-fails")
    call(*arguments)


def transfer_round(call, devices, sends, receives, route):
    if threading.current_thread().name == "in-place-member" and (sends or receives):
        key = session.member.group.generation, "transfer"
        rounds[key] = rounds.get(key, 0) + 1
        if rounds[key] == 5:
            trap("round")
            for fault in ("link-fails", "bit-flips"):
                if receives and once(fault):
                    inject(fault)
            if sends and once("runs_out"):
                torch.empty(2**40, device=device)
    return call(devices, sends, receives, route)


rounds: dict[object, int] = {}
step = "opening"
device_rounds.ROUND_BYTES, gpus.ROUND_SIZES = ROUND_BYTES, (ROUND_BYTES,)
placement.MAX_HOST_BYTES = plan.MAX_GLOO_BYTES = 1024
if "full" in FEATURES and os.environ["RANK"] == "0":
    gpus.ROOM_IN_ROUNDS = 10**9
IN_PLACE.steer(DeviceGroup, "enqueue_broadcast", broadcast_round)
IN_PLACE.steer(DeviceGroup, "post", transfer_round)
# A script may choose any GPU.
device = torch.device(torch.accelerator.device_count() - 1 - int(os.environ["LOCAL_RANK"]))
torch.accelerator.set_device_index(device)
torch.use_deterministic_algorithms(True)
dist.init_process_group(dist.get_default_backend_for_device(device))
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)
model = Model().to(device)
group = dist.new_group([0, 1]) if "subgroup" in FEATURES else None
wrapped = DistributedDataParallel(model, process_group=group)
reference = copy.deepcopy(model.frozen)  # only a repeated broadcast gives a new process these
optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=0.01)
digest = [b""]
state = controller.Inventory(
    [wrapped], [optimizer], own={"digest": controller.Accessors(digest.copy, digest.extend)}
)
if "falls_back" in FEATURES:
    assert session.member.group.device_group is not None
    controller.fall_back(Obstacle("it shards its model after the broadcast"))
    dist.all_reduce(torch.zeros(1, device=device))
    assert session.member.group.device_group is None
resumed = controller.recovery.steer()
for step in range(resumed.step if resumed else 0, STEPS):
    if controller.recovery.is_active:
        controller.recovery.step_boundary(step, state, position=step)
    optimizer.zero_grad()
    loss = wrapped(reference(torch.randn(4, WIDTH).to(device))).square().mean()
    loss.backward()
    optimizer.step()
    if group is not None:  # only the default group's collectives carry a rank's own state
        dist.all_reduce(torch.zeros(1, device=device))
    for result in collectives(loss.detach()) if "collectives" in FEATURES else ():
        digest[:] = [hashlib.sha256(digest[-1] + result.cpu().numpy().tobytes()).digest()]
    trap(f"end of {step}")
controller.recovery.end_of_training()
dist.destroy_process_group()
trap("save")
tensors = [*model.parameters(), *(slots["exp_avg_sq"] for slots in optimizer.state.values())]
assert all(tensor.device == device and tensor.isfinite().all() for tensor in tensors)
values = torch.cat([tensor.detach().cpu().reshape(-1) for tensor in tensors])
Path(f"result {rank}").write_text(hashlib.sha256(digest[-1] + values.numpy().tobytes()).hexdigest())
if "exits" not in FEATURES:  # an interpreter takes longer to end than this script to train
    atexit._run_exitfuncs()
    os._exit(0)
