"""Trains with FSDP2 and one habit that has spoiled a resume elsewhere: first with a kill under ``distroml.steps``, then undisturbed."""

import copy
import os
import signal
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.optim import lr_scheduler

import distroml

HABIT = sys.argv[1]
STEPS, KILLED_IN = 12, 7


class Counting(nn.Linear):
    """Has state that only ``state_dict`` shows."""

    def __init__(self):
        super().__init__(5, 5)
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x) * (1 + self.calls / 100)

    def get_extra_state(self):
        return torch.tensor(self.calls)

    def set_extra_state(self, state):
        self.calls = int(state)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(5, 5), nn.Linear(5, 5)
        self.middle = Counting() if HABIT == "extra-state" else nn.Linear(5, 5)
        self.head = nn.Linear(5, 1)  # rank 1's shard of it is empty
        self.rare = nn.Linear(5, 5)
        self.register_buffer("own", torch.zeros(5))
        if HABIT == "tied":
            self.last.weight = self.first.weight
        if HABIT == "recomputed":
            self.middle = checkpoint_wrapper(self.middle)

    def forward(self, x, step):
        self.own.lerp_(x.mean(0).float(), 0.5)
        if HABIT == "late-buffer" and step == 3:
            self.register_buffer("cache", torch.randn(5), persistent=False)
            self.register_buffer("kept", torch.randn(5))
        x = self.middle(self.first(x + getattr(self, "cache", 0)).tanh())
        if HABIT == "unused" and step > KILLED_IN:
            x = self.rare(x)
        return self.head(nn.functional.dropout(self.last(x), 0.2) + self.own.to(x.dtype))


class WithMasters(torch.optim.SGD):
    """Keeps more exact weights outside of its ``state_dict``."""

    def __init__(self, parameters):
        super().__init__(parameters, 0.1)
        self.masters = [one.detach().double() for one in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        for one, master in zip(self.param_groups[0]["params"], self.masters, strict=True):
            if one.grad is not None:
                one.copy_(master.sub_(one.grad.double(), alpha=0.1).float())


class Wrapping(torch.optim.Optimizer):
    """Shares its groups with an inner optimizer, whose state its ``state_dict`` lacks."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})
        self.base = torch.optim.Adam(self.param_groups)
        self.param_groups = self.base.param_groups

    def step(self):
        self.base.step()


def build():
    torch.manual_seed(0)
    model, options = Model(), {"mesh": dist.init_device_mesh("cpu", (2,))}
    if HABIT == "evaluates":
        options["mp_policy"] = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    if HABIT == "offloaded":
        options["offload_policy"] = CPUOffloadPolicy(pin_memory=False)
    twin = copy.deepcopy(model).requires_grad_(False)
    for one in (model.middle, model, twin):
        fully_shard(one, **options)
    return model, twin


def optimizer_of(model):
    if own := {"masters": WithMasters, "wrapping": Wrapping}.get(HABIT):
        return own(model.parameters())
    trained = [one for one in model.parameters() if HABIT != "added-group" or one.dim() > 1]
    groups = [{"params": trained[:2], "lr": 0.02}, {"params": trained[2:]}]
    return torch.optim.AdamW(groups, 0.01)


def train(steps):
    model, twin = build()
    optimizer = optimizer_of(model)
    warm_up, decay = lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)
    scheduler = lr_scheduler.SequentialLR(optimizer, [warm_up, decay], [KILLED_IN])
    scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=HABIT == "scaler")
    average = [one.detach().clone() for one in model.parameters()]
    group, weights = optimizer.param_groups[0], model.state_dict()
    torch.manual_seed(1 + dist.get_rank())
    for step in steps(STEPS, model=model, optimizer=optimizer, every=1):
        scaler.scale(model(torch.randn(4, 5), step).float().square().mean()).backward()
        if HABIT == "added-group" and step == 3:
            optimizer.add_param_group(
                {"params": [one for one in model.parameters() if one.dim() < 2]}
            )
        if HABIT != "accumulates" or step % 3 == 2:
            scaler.step(optimizer)
            scaler.update()
            model.zero_grad()
        if HABIT == "scheduled":
            scheduler.step()
        if HABIT in ("wrapping", "references"):
            group["lr"] *= 0.9
        with torch.no_grad():
            targets = {"average": average, "average-model": twin.parameters()}.get(HABIT, ())
            for target, one in zip(targets, model.parameters(), strict=False):
                target.lerp_(one, 0.3)
            if HABIT == "new-average":
                average = [
                    old.lerp(one, 0.3) for old, one in zip(average, model.parameters(), strict=True)
                ]
            if HABIT == "evaluates":
                model.eval()(torch.ones(4, 5), step)
                model.train()
        is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
        if (step, dist.get_rank()) == (KILLED_IN, 1) and is_first:
            os.kill(os.getpid(), signal.SIGKILL)
    values = [one for each in (model, twin) for one in each.state_dict().values()]
    values += weights.values() if HABIT == "references" else ()
    local = [one.to_local() if isinstance(one, DTensor) else one for one in (*values, *average)]
    return [one.tolist() for one in local], scaler.get_scale()


dist.init_process_group("gloo")
resumed = train(distroml.steps)
os.environ["TORCHELASTIC_RESTART_COUNT"] = "undisturbed"
print("same", resumed == train(lambda count, **state: range(count)), flush=True)
dist.barrier()
os._exit(0)  # plain torch may hang as it frees a Gloo group
