"""Trains with several buckets, as a large model does. Its arguments are the features that it uses."""

from __future__ import annotations

import atexit
import hashlib
import json
import os
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.restore.replay.channel import Channel
from distroml.runtime.script.inside.restore.replay.collectives import device_sum, transport
from distroml.runtime.script.inside.restore.replay.collectives.device_sum import DeviceSum
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind
from distroml.runtime.script.inside.restore.replay.hooks import gradients
from distroml.runtime.script.inside.restore.replay.recovery import plan
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.gradients.hierarchical_sum import HierarchicalSum
from tests.runtime.script.inside.restore.replay.traps import hidden_draws, trap

FEATURES = set(sys.argv[1:])
STEPS, LAYERS, WIDTH = 7, 4, 67
FAULTY_STEP = 3


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        skips_last = "unused" in FEATURES and step % 3 == rank
        for at, layer in enumerate(self.layers[: LAYERS - skips_last]):
            is_recomputed = "reentrant" in FEATURES and at > 0
            values = (
                checkpoint(layer, values, use_reentrant=True) if is_recomputed else layer(values)
            )
            values = values.tanh()
        return values


def enqueue(call, *arguments):
    trap(f"launch {step}")
    if "link_fails" in FEATURES and (step, rank, session.has_recovered) == (FAULTY_STEP, 0, False):
        Path(os.environ["STANDIN_HOST"], "fault-link-fails").touch()
    sums = call(*arguments)
    trap(f"launched {step}")
    return sums


def connect(call, *arguments):
    """Inject a fault only now, since the script's own group would have taken it."""
    for name in FEATURES:
        if name.startswith("fault-") and rank == 0 and not session.has_recovered:
            Path(os.environ["STANDIN_HOST"], name).touch()
    call(*arguments)


def batch_of_all_buckets(call, channel, first):
    """Let the exchange fall behind the backward pass. The test's own limit ends the wait."""
    if first.operation.kind is Kind.GRADIENTS and first.number == 1:
        while len(channel._calls) < LAYERS:
            time.sleep(0.001)
    return call(channel, first)


def reduce_rows(call, *arguments, **named):
    trap(f"hierarchical {step}")
    call(*arguments, **named)


def copied_sums() -> list[str]:
    """Return the devices of the kept sums that take memory of their own."""
    buckets = session.wrappers[wrapped]._buckets
    with session.member.steady() as holdings:
        entries = [entry for each in holdings.journal.sections.values() for entry in each]
    sums = [entry.result for entry in entries if Kind.GRADIENTS.value in entry.signature]
    return sorted({total.device.type for total in sums if total.data_ptr() not in buckets})


gradients.MAX_COPIED_BYTES = gradients.MIN_CHECKED_ELEMENTS = transport.MAX_UNDIVIDED_BYTES = 0
IN_PLACE.steer(DeviceGroup, "open", connect)
IN_PLACE.steer(DeviceSum, "enqueue", enqueue)
IN_PLACE.steer(HierarchicalSum, "reduce_rows", reduce_rows)
if "batches" in FEATURES:
    IN_PLACE.steer(Channel, "_batch", batch_of_all_buckets)
if "as_if_large" in FEATURES:
    device_sum.MAX_FLAT_RANKS = plan.MAX_GLOO_BYTES = 0
if "full" in FEATURES:
    gradients.ROOM_FOR_COPIES = 10**9
device, dtype = torch.device("cpu"), torch.bfloat16 if "bf16" in FEATURES else torch.float32
if "device" in FEATURES:
    device = torch.device(int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device)
    torch.use_deterministic_algorithms("nondeterministic" not in FEATURES)
dist.init_process_group(dist.get_default_backend_for_device(device))
rank = dist.get_rank()
torch.manual_seed(rank)
model = Model().to(device, dtype)
wrapped = DistributedDataParallel(
    model,
    process_group=dist.new_group([0, 1]) if "subgroup" in FEATURES else None,
    # Torch compiles DDP only with buckets of at least 1 MiB.
    bucket_cap_mb=1 if "compiled" in FEATURES else WIDTH * WIDTH * dtype.itemsize / 2**20,
    find_unused_parameters="unused" in FEATURES,
    gradient_as_bucket_view="views" in FEATURES,
)
forward = torch.compile(wrapped, backend="aot_eager") if "compiled" in FEATURES else wrapped
if "inference" in FEATURES:
    with torch.inference_mode():
        DistributedDataParallel(Model())
optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5, foreach=False)
state, hidden = controller.Inventory([wrapped], [optimizer]), hidden_draws()
resumed = controller.recovery.steer()
for step in range(resumed.step if resumed else 0, STEPS):
    if controller.recovery.is_active:
        controller.recovery.step_boundary(step, state, position=step)
    for is_last in (False, True) if {"no_sync", "twice"} & FEATURES else (True,):
        with wrapped.no_sync() if "no_sync" in FEATURES and not is_last else nullcontext():
            loss = forward(torch.randn(4, WIDTH).to(device, dtype)).square().sum()
            if "grad" in FEATURES and rank == 0:
                torch.autograd.grad(loss, list(model.parameters()), retain_graph=True)
            if "zero" in FEATURES and rank == 0:
                loss = loss * 0
            (loss * (hidden() if "hidden" in FEATURES else 1)).backward()
    nn.utils.clip_grad_value_(model.parameters(), 0.1, foreach=False)
    optimizer.step()
    optimizer.zero_grad(set_to_none=False)
    if "falls_back" in FEATURES and (step, rank) == (FAULTY_STEP, 1):
        controller.fall_back(Obstacle("this rank has something that the others lack"))
    dist.all_reduce(loss.detach())
    trap(f"end of {step}")
if controller.recovery.is_active:
    Path(f"copies {rank}").write_text(json.dumps(copied_sums()))
controller.recovery.end_of_training()
weights = torch.cat([each.detach().cpu().float().view(-1) for each in model.parameters()])
assert weights.isfinite().all()
Path(f"result {rank}").write_text(hashlib.sha256(weights.numpy()).hexdigest())
atexit._run_exitfuncs()  # an interpreter takes longer to end than this script to train
os._exit(0)
