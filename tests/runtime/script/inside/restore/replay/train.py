"""A script with a loop that calls ``steps`` as a framework's support does. Its arguments are the features that it uses."""

from __future__ import annotations

import atexit
import hashlib
import json
import os
import random
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from distroml.runtime.script.inside import controller
from tests.runtime.script.inside.restore.replay import features as extras
from tests.runtime.script.inside.restore.replay.traps import trap

FEATURES = set(sys.argv[1:])
STEPS = int(os.environ.get("STEPS", "8"))
WIDTH = int(os.environ.get("WIDTH", "600"))
"""Enough for two buckets."""


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm = nn.Linear(8, WIDTH), nn.BatchNorm1d(WIDTH)
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.middle, self.last = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1)
        self.sometimes = nn.Linear(WIDTH, 1) if "unused" in FEATURES else None
        self.register_buffer("large", torch.rand(40_000))

    def forward(self, inputs: torch.Tensor, step: int) -> torch.Tensor:
        hidden = self.middle(self.frozen(self.norm(self.first(inputs))))
        hidden = nn.functional.dropout(hidden.tanh(), 0.1, self.training)
        is_used = self.sometimes is not None and step % 3 == rank
        return self.last(hidden) + (self.sometimes(hidden) if is_used else 0) + self.large[step]


device = torch.device("cpu")
if "device" in FEATURES:
    device = torch.device(int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device)
    torch.use_deterministic_algorithms(True)
backend = dist.get_default_backend_for_device(device)
extras.before_meeting(FEATURES)
dist.init_process_group(backend)
extras.after_meeting(FEATURES)
rank, size = dist.get_rank(), dist.get_world_size()
assert dist.get_backend() == backend
torch.manual_seed(rank)
random.seed(rank)
name = [f"run of process {os.getpid()}"]
dist.broadcast_object_list(name, device=device)
pairs = [dist.new_group([one, one + 1]) for one in range(size - 1) if "groups" in FEATURES]
model = Model().to(device)
wrapped = DistributedDataParallel(
    model,
    find_unused_parameters="unused" in FEATURES,
    gradient_as_bucket_view="views" in FEATURES,
    static_graph="static_graph" in FEATURES,
)
optimizer = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], lr=1e-3)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
history: list[object] = []
own = {"loss": 0.0, "log": controller.ByteLog("the losses") if "own_log" in FEATURES else None}
state = controller.Inventory(
    [wrapped],
    [optimizer],
    own={"scheduler": scheduler, "own": controller.Accessors(own.copy, own.update)},
    shared={"history": controller.Accessors(history.copy, history.extend)},
)
extras.before_training(FEATURES, wrapped)
trap("opening")
resumed = controller.recovery.steer()
for step in range(resumed.step if resumed else 0, STEPS):
    if controller.recovery.is_active:
        extras.before_top(FEATURES, step)
        controller.recovery.step_boundary(step, state, position=step)
        extras.after_top(FEATURES, step)
    optimizer.zero_grad()
    for is_last in (False, True)["no_sync" not in FEATURES :]:
        with nullcontext() if is_last else wrapped.no_sync():
            loss = wrapped(torch.randn(4, 8).to(device), step).square().mean()
            (loss * random.uniform(1, 2) * extras.loss_scale(FEATURES)).backward()
    if "rank_1_reads_state" in FEATURES and dist.get_rank() == 1:
        print("the optimizer has state for", len(optimizer.state), "weights")
    optimizer.step()
    scheduler.step()
    own["loss"] += loss.item()
    if own["log"]:
        own["log"].append(str(own["loss"]).encode())
    history.append(extras.after_update(FEATURES, step, model, loss.detach(), pairs))
    trap(f"end of {step}")
    if "saves" in FEATURES and step + 1 < STEPS:
        controller.recovery.check_for_saves()
if "no_end" not in FEATURES:
    controller.recovery.end_of_training()
if "saves" not in FEATURES:
    dist.all_reduce(torch.zeros(1, device=device))  # a barrier, which the stand-in for NCCL lacks
trap("save")
digest = hashlib.sha256()
for tensor in [*model.state_dict().values(), *(one["exp_avg"] for one in optimizer.state.values())]:
    digest.update(hashlib.sha256(tensor.cpu().numpy().tobytes()).digest())
own["log"] = own["log"] and [part.decode() for part in own["log"].parts]
Path(f"result {rank}").write_text(json.dumps([digest.hexdigest(), own, history]))
Path(f"name {rank}").write_text(name[0])
dist.destroy_process_group()
if "alone" in FEATURES and rank == 0:  # as an engine for inference does
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    assert dist.get_world_size() == 1
    dist.barrier(dist.new_group([0]))
    dist.barrier()
if "plain" not in FEATURES:  # an interpreter takes longer to end than this script to train
    atexit._run_exitfuncs()
    os._exit(0)
