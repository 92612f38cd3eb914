"""An adapter whose steps sleep: for longer on some nodes, shards or ranks, as ``model_options`` say."""

import time

import torch
from torch import nn

import distroml

SHARD_S, SLOW_S, HEAVY_S = 0.02, 0.25, 0.25
"""So far apart that other load on the machine does not matter."""


class Opaque:
    """A batch that cannot be sent."""

    def __init__(self, *pair):
        self.pair = lambda: pair


class Samples:
    def __init__(self, adapter):
        self.adapter = adapter
        self.inputs = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.inputs)

    def batch(self, indices):
        time.sleep(SLOW_S * self.adapter.is_on("slow_reading"))
        inputs = self.inputs[torch.as_tensor(indices.copy())]
        targets = (inputs[:, 0] > 0).long()
        return (
            Opaque(inputs, targets)
            if self.adapter.spec.model_options.get("opaque")
            else (inputs, targets)
        )


class Adapter(distroml.FrameworkAdapter):
    node, rank = "", -1

    def set_up(self, dist):
        Adapter.node = self.spec.model_options["nodes"][dist.rank]
        Adapter.rank = dist.rank

    def is_on(self, option):
        return self.node == self.spec.model_options.get(option)

    @property
    def state_rules(self):
        return {"self.seen": "local"} if self.spec.model_options.get("local") else {}

    def build_model(self, spec):
        self.seen = 0
        return nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 2))

    def tensor_plan(self, model):
        return {"0": "colwise", "2": "rowwise"}

    def build_dataset(self, spec):
        return Samples(self)

    def loss(self, outputs, batch):
        if self.is_on("slow_backward"):
            outputs.register_hook(lambda _: time.sleep(SLOW_S))
        return super().loss(outputs, batch)

    def train_step(self, state, batch, dist):
        options = self.spec.model_options
        print(f"pass of step {dist.step}", flush=True)
        if options.get("from", 0) <= dist.step < options.get("until", 1000):
            is_slow = self.is_on("slow_node") or self.rank == options.get("slow_rank")
            is_slow |= dist.rank == options.get("logging_rank")
            is_heavy = dist.shard == options.get("heavy_shard")
            time.sleep(SHARD_S + SLOW_S * is_slow + HEAVY_S * is_heavy)
        stepped = super().train_step(
            state, batch.pair() if isinstance(batch, Opaque) else batch, dist
        )
        time.sleep(SLOW_S * self.is_on("slow_update"))
        return (stepped[0], {"metric": 1.0}) if options.get("has_metrics") else stepped
