"""Adapters whose hosts err as ``params`` say, and some whose own code makes passes differ.

A fault belongs to the process of a rank, whatever ``dist.rank`` says and whichever shard it computes.
"""

import functools
import os
import random
from collections import Counter

import numpy as np
import torch
from torch import nn

import distroml
from distroml.runtime.training.communication.backends import same_host
from distroml.runtime.training.health.check import Check
from distroml.runtime.training.health.checks import checks_of
from distroml.runtime.training.health.trials import places_in, trial
from distroml.runtime.worker import membership

NAN = float("nan")
_here = {}


@functools.cache
def _passes():
    """Count the passes over each step where the checks do not look: the count belongs to the host, not to the job."""
    return Counter()


def _strike(module, inputs, output):
    """``faults`` is like "flip 1 5 2,3": in step 5 rank 1 errs in its second and third call of the layer; * is any."""
    if not module.training or not _here or not output.requires_grad:
        return None
    step = _here["dist"].step + 1
    _passes()[step] += 1
    for fault in filter(None, _here["faults"].split(";")):
        kind, *wanted = fault.split()
        actual = _here["rank"], step, _passes()[step]
        if all(
            one == "*" or str(now) in one.split(",")
            for one, now in zip(wanted, actual, strict=True)
        ):
            return _spoiled(output, kind)
    return None


def _spoiled(output, kind):
    if kind == "gradient":
        output.register_hook(lambda gradient: gradient * NAN)
        return output
    if kind == "spike":  # BatchNorm would hide it
        _here["factor"] = 1000
        return output
    factor = {"nan": NAN, "flip": 1.001, "noise": 1 + int.from_bytes(os.urandom(2)) / 2**17}[kind]
    return output * factor


class Plain(distroml.FrameworkAdapter):
    def build_model(self, spec):
        layers = nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 4)
        layers[0].register_forward_hook(_strike)
        return nn.Sequential(*layers)

    def build_dataset(self, spec):
        inputs = torch.randn(256, 8)
        return torch.utils.data.TensorDataset(inputs, inputs[:, :4].argmax(1))

    def loss(self, outputs, batch):
        return super().loss(outputs, batch) * _here.pop("factor", 1)

    def set_up(self, dist):
        _passes()
        _here.update(dist=dist, rank=dist.rank, faults=self.spec.params.get("faults", ""))


class ThroughGloo(Plain):
    """The harness aims its kills at Gloo's collectives, which ranks on one host soon do without."""

    def init_distributed(self, plan):
        same_host.share = lambda group, size_bytes: None


class Tried(Plain):
    """Another check makes a trial between an audit's and the pass at home."""

    def set_up(self, dist):
        super().set_up(dist)
        membership.checks_of = lambda context: [*checks_of(context), _Trying(context)]


class _Trying(Check):
    def before_step(self, shards):
        trial(self.context, shards, places_in(self.context))


class OwnStep(Plain):
    def train_step(self, state, batch, dist):
        return super().train_step(state, batch, dist)


class ByRank(Plain):
    """Only one rank differs, as a faulty host would."""

    def forward(self, module, batch):
        return module(batch[0] * (1.5 if _here["dist"].rank == 1 else 1))


class NanByRank(Plain):
    def train_step(self, state, batch, dist):
        is_spoiled = dist.rank == 1 and dist.step == 4
        return super().train_step(state, (batch[0] * (NAN if is_spoiled else 1), batch[1]), dist)


class NanInData(Plain):
    """Counts its passes, out of the runtime's sight."""

    def train_step(self, state, batch, dist):
        is_spoiled = dist.shard == 1 and dist.step == 4
        state, _ = super().train_step(
            state, (batch[0] * (NAN if is_spoiled else 1), batch[1]), dist
        )
        return state, {"passes": _passes()[dist.step + 1]}


class Unseeded(Plain):
    def forward(self, module, batch):
        return module(batch[0] + int.from_bytes(os.urandom(2)) / 2**16)


class Scaled(Plain):
    """Its first scale overflows, and so does each that it grows to."""

    def init_distributed(self, plan):
        self.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**18, growth_interval=3)

    def train_step(self, state, batch, dist):
        state.optimizer.zero_grad()
        with torch.autocast("cpu", dtype=torch.float16):
            loss = self.loss(state.model(batch[0]), batch) * 16
        dist.backward(self.scaler.scale(loss))
        self.scaler.step(state.optimizer)
        self.scaler.update()
        return state, {"scale": self.scaler.get_scale()}


class Overflowing(Plain):
    """For ``precision: fp16``."""

    def loss(self, outputs, batch):
        return super().loss(outputs, batch) * 64


class ChangesBatches(Plain):
    """With a loader of its own, which a second look at a step would have to run through again."""

    def build_dataloader(self, spec, shard, shards):
        inputs = torch.randn(5, 8, 16, generator=torch.Generator().manual_seed(shard))
        batches = [(one.t()[::2], one[:, :4].argmax(1)) for one in inputs]
        return torch.utils.data.DataLoader(batches, batch_size=None, collate_fn=_named)

    def train_step(self, state, batch, dist):
        batch["inputs"].mul_(0.9)
        targets = batch.pop("targets").unsqueeze_(0)
        return super().train_step(state, (batch["inputs"], targets.squeeze(0)), dist)


def _named(pair):
    return {"inputs": pair[0], "targets": pair[1].clone()}


class _Annotated(dict):
    weight: float


class AnnotatesBatches(Plain):
    """They have more than their items, so they cannot be sent."""

    def collate(self, samples):
        batch = _Annotated(enumerate(torch.utils.data.default_collate(samples)))
        batch.weight = 0.5
        return batch

    def loss(self, outputs, batch):
        return super().loss(outputs, batch) * batch.weight


class LargeBatches(Plain):
    """They go from rank to rank, and are no dense tensors."""

    def collate(self, samples):
        inputs, targets = torch.utils.data.default_collate(samples)
        return inputs[:, :, None].expand(-1, -1, 1024).mT, targets

    def forward(self, module, batch):
        return module(batch[0].mean(1))


class KeepsValues(Plain):
    """Everything beside weights that a step can change before its backward pass."""

    state_rules = {"self.hidden": "local"}

    def build_model(self, spec):
        self.hidden, self.seen, self.losses = torch.zeros(4), 0, []
        self.noise = torch.Generator().manual_seed(1)
        return super().build_model(spec)

    def train_step(self, state, batch, dist):
        state.values["steps"] = state.values.get("steps", 0) + 1
        self.seen += 1
        scores = state.model(batch[0] + torch.rand(8, generator=self.noise)) + self.hidden
        self.hidden = 0.5 * self.hidden + 0.1 * scores.detach().mean(0)
        loss = self.loss(scores, batch) / (state.values["steps"] + self.seen)
        dist.backward(loss)
        state.optimizer.step()
        return state, {}


class _Recurrent(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.hidden = torch.zeros(4)

    def forward(self, inputs):
        outputs = super().forward(inputs + self.hidden)
        self.hidden = outputs.detach()[-1].tanh()
        self.weight.data.mul_(0.999)
        return outputs


class CarriesOver(Plain):
    """For one worker."""

    def build_model(self, spec):
        return super().build_model(spec).append(_Recurrent())


class SchedulesFirst(Plain):
    """For one worker."""

    def build_scheduler(self, spec, optimizer):
        return torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)

    def train_step(self, state, batch, dist):
        state.scheduler.step()
        return super().train_step(state, batch, dist)


class Unfreezes(Plain):
    def build_optimizer(self, spec, model):
        model[3].requires_grad_(False)
        return torch.optim.Adam(model[:3].parameters())

    def train_step(self, state, batch, dist):
        if dist.step == 4:
            state.model[3].requires_grad_(True)
            state.optimizer.add_param_group({"params": state.model[3].parameters()})
        return super().train_step(state, batch, dist)


class Adversarial(Plain):
    """Clips weights first, and makes two updates. The faulty layer is called for the second only."""

    def init_distributed(self, plan):
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0)

    def build_model(self, spec):
        return nn.ModuleDict({"maker": super().build_model(spec), "critic": nn.Linear(4, 1)})

    def build_optimizer(self, spec, model):
        return {name: torch.optim.Adam(one.parameters(), 0.01) for name, one in model.items()}

    def train_step(self, state, batch, dist):
        maker, critic = state.model["maker"], state.model["critic"]
        with torch.no_grad():
            critic.weight.mul_(0.99)
            made = maker(batch[0])
        self.update(state, "critic", critic(made).mean() - critic(batch[0][:, :4]).mean(), dist)
        critic.requires_grad_(False)
        self.update(state, "maker", -critic(maker(batch[0])).mean(), dist)
        critic.requires_grad_(True)
        self.scaler.update()
        return state, {}

    def update(self, state, name, loss, dist):
        state.optimizer[name].zero_grad()
        dist.backward(self.scaler.scale(loss))
        self.scaler.step(state.optimizer[name])


class WithoutBackward(Plain):
    def train_step(self, state, batch, dist):
        with torch.no_grad():
            loss = self.loss(state.model(batch[0]), batch)
            state.model[3].weight.mul_(0.9)
        return state, {"loss": loss}


class Gathers(Plain):
    """Contrasts its samples with those of the other ranks."""

    def train_step(self, state, batch, dist):
        scores = state.model(batch[0])
        means = dist.all_gather_tensor(scores.detach().mean(0))
        dist.backward(self.loss(scores - means[dist.rank - 1] + means[0], batch))
        state.optimizer.step()
        return state, {}


class StopsEarly(Plain):
    def train_step(self, state, batch, dist):
        state, _ = super().train_step(state, batch, dist)
        return state, {"stop": dist.step == 6 and dist.shard == 0}


class Rebuilds(Adversarial):
    """Going back to a copy would give it a new model."""

    def deserialize_state(self, blob):
        return super().deserialize_state(blob)


class PrintsExamples(Plain):
    """Rank 0, which knows its number from ``set_up``, draws from the generator ``params["draws"]`` to print a sample.

    With ``params["once"]`` it does so in one pass of that step, by a count that the checks cannot see.
    """

    def build_model(self, spec):
        self.generator = random.Random()
        return super().build_model(spec)

    def set_up(self, dist):
        super().set_up(dist)
        self.is_main = dist.rank == 0

    def forward(self, module, batch):
        draws = {
            "torch": lambda: torch.rand(()).item(),
            "python": random.random,
            "numpy": np.random.rand,
            "own": self.generator.random,
        }
        step, once = _here["dist"].step + 1, self.spec.params.get("once")
        if self.is_main and (once is None or (step == once and not _passes()[step])):
            print(batch[0][int(draws[self.spec.params["draws"]]() * len(batch[0]))])
        return module(batch[0] + sum(draw() for draw in draws.values()))


class ScalesOnOneRank(Plain):
    """Like ``ByRank``, but it has stored its rank, so that no other worker can pose as it."""

    def forward(self, module, batch):
        return module(batch[0] * (1.5 if _here["rank"] == 1 else 1))
