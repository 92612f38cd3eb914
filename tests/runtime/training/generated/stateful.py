"""Blocks that keep something beside their weights, in the ways that people write that."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.ao.quantization import MinMaxObserver
from torch.nn import functional

from tests.runtime.training.generated.layers import (
    EXPERTS,
    STATELESS,
    WIDTH,
    Experts,
    Mlp,
    Normed,
)


class ExpertLoad(Experts):
    """Counts the samples of each expert in integers; after each update the counts move a bias."""

    def add_parts(self) -> None:
        super().add_parts()
        self.register_buffer("load", torch.empty(EXPERTS, dtype=torch.int64))
        self.register_buffer("bias", torch.empty(EXPERTS))

    def reset_parameters(self) -> None:
        self.load.zero_()
        self.bias.zero_()

    def chosen(self, scores: Tensor) -> Tensor:
        chosen = (scores + self.bias).argmax(-1)
        if self.training:
            self.load += chosen.bincount(minlength=EXPERTS)
        return chosen

    def after_update(self) -> None:
        self.bias += 0.02 * (self.load.float().mean() - self.load).sign()
        self.load.zero_()


class Watching(Mlp):
    """Keeps one buffer, ``kept``, of what it sees in training."""

    dtype, shape = torch.float32, (WIDTH,)
    merged = "mean"
    """What becomes of the workers' values after a round of local steps."""

    def add_parts(self) -> None:
        self.register_buffer("kept", torch.empty(self.shape, dtype=self.dtype))

    def reset_parameters(self) -> None:
        self.kept.zero_()

    def watch(self, rows: Tensor) -> None:
        raise NotImplementedError

    def mixed(self, hidden: Tensor) -> Tensor:
        if self.training:
            self.watch(hidden[:, 0].detach())
        return hidden


class RunningMean(Watching):
    def watch(self, rows: Tensor) -> None:
        self.kept = 0.8 * self.kept + 0.2 * rows.mean(0)


class SamplesSeen(Watching):
    merged = "sum"
    dtype, shape = torch.int64, ()

    def watch(self, rows: Tensor) -> None:
        self.kept += len(rows)


class CodesUsed(Watching):
    merged = "max"
    dtype = torch.bool

    def watch(self, rows: Tensor) -> None:
        self.kept[rows.argmax(-1)] = True


class Largest(Watching):
    """As the observers of quantization."""

    merged = "max"

    def watch(self, rows: Tensor) -> None:
        self.kept.copy_(torch.maximum(self.kept, rows.abs().amax(0)))


class FloatSums(Watching):
    """As the sizes of a codebook's clusters."""

    merged = "sum"

    def watch(self, rows: Tensor) -> None:
        self.kept += rows.softmax(-1).sum(0)


class CallsInBuffer(Watching):
    dtype, shape = torch.int64, ()

    def watch(self, rows: Tensor) -> None:
        self.kept += 1

    def mixed(self, hidden: Tensor) -> Tensor:
        return super().mixed(hidden) * (1 + 0.1 * int(self.kept))


class CallsInAttribute(Mlp):
    calls = 0

    def mixed(self, hidden: Tensor) -> Tensor:
        self.calls += self.training
        return hidden * (1 + 0.1 * self.calls)


class CallsInExtraState(CallsInAttribute):
    def get_extra_state(self) -> Any:
        return torch.tensor(self.calls)

    def set_extra_state(self, state: Any) -> None:
        self.calls = int(state)


class Annealed(Mlp):
    """A plain number that falls after each update."""

    def add_parts(self) -> None:
        self.temperature = 2.0

    def mixed(self, hidden: Tensor) -> Tensor:
        return hidden / self.temperature

    def after_update(self) -> None:
        self.temperature *= 0.8


class LooseTensor(Mlp):
    """A tensor that is no buffer, and changes after each update."""

    def add_parts(self) -> None:
        self.offset = torch.zeros(WIDTH, device="cpu")

    def mixed(self, hidden: Tensor) -> Tensor:
        return hidden + self.offset

    def after_update(self) -> None:
        self.offset += 0.1


class Smallest(Watching):
    merged = "min"

    def watch(self, rows: Tensor) -> None:
        self.kept = torch.min(self.kept, rows.min(dim=0).values)


class Centre(Watching):
    def watch(self, rows: Tensor) -> None:
        self.kept.lerp_(rows.sum(0).to(self.kept.dtype) / len(rows), 0.2)


class ClusterSizes(Watching):
    """A moving average of counts, as in vector quantization."""

    def watch(self, rows: Tensor) -> None:
        chosen = functional.one_hot(rows.argmax(-1), WIDTH).float()
        self.kept.data.mul_(0.9).add_(chosen.sum(0), alpha=0.1)


class Histogram(Watching):
    merged = "sum"
    dtype = torch.int32

    def watch(self, rows: Tensor) -> None:
        self.kept.index_add_(0, rows.argmax(-1), torch.ones(len(rows), dtype=torch.int32))


class EverLarge(Watching):
    merged = "max"
    dtype = torch.bool

    def watch(self, rows: Tensor) -> None:
        self.kept |= (rows > 0.5).any(0)


class Idle(Watching):
    """For how many calls each code has not been chosen."""

    dtype = torch.int64

    def watch(self, rows: Tensor) -> None:
        self.kept += 1
        self.kept[rows.argmax(-1)] = 0


class Queue(Watching):
    """A queue of the newest samples, as in contrastive learning."""

    shape = (16, WIDTH)

    def watch(self, rows: Tensor) -> None:
        self.kept = torch.cat([self.kept, rows])[-16:]


def _add_to(total: Tensor, rows: Tensor) -> None:
    total.add_((rows > 0).sum(0))


class ByHelper(Watching):
    merged = "sum"
    dtype = torch.int64

    def watch(self, rows: Tensor) -> None:
        _add_to(self.kept, rows)


class ByHook(Watching):
    merged = "sum"
    dtype = torch.int64

    def add_parts(self) -> None:
        super().add_parts()
        self.register_forward_pre_hook(self.count)

    @staticmethod
    def count(module: nn.Module, inputs: tuple[Tensor]) -> None:
        if module.training:
            module.kept += (inputs[0][:, 0] > 0).sum(0)

    def watch(self, rows: Tensor) -> None:
        pass


class Observed(Mlp):
    """Torch's own observer for quantization."""

    def add_parts(self) -> None:
        with torch.device("cpu"):
            self.observer = MinMaxObserver()

    def mixed(self, hidden: Tensor) -> Tensor:
        if self.training:
            self.observer(hidden[:, 0])
        return hidden


class Momentum(Mlp):
    """Has a frozen copy of a layer, which follows it in each forward pass."""

    def add_parts(self) -> None:
        self.slow = nn.Linear(WIDTH, WIDTH).requires_grad_(False)

    def mixed(self, hidden: Tensor) -> Tensor:
        if self.training:
            self.slow.bias.data = 0.7 * self.slow.bias.data + 0.3 * self.down.bias.data
        return hidden + 0.3 * self.slow(hidden)


class FirstBatch(Watching):
    """Takes its offset from the first batch that it sees."""

    def add_parts(self) -> None:
        super().add_parts()
        self.is_set = False

    def watch(self, rows: Tensor) -> None:
        if not self.is_set:
            self.kept.copy_(rows.mean(0))
            self.is_set = True


class Centred(Watching):
    """Uses its running mean before it updates it."""

    def forward(self, hidden: Tensor) -> Tensor:
        centred = super().forward(hidden - self.kept)
        if self.training:
            self.kept = torch.lerp(self.kept, hidden[:, 0].detach().float().mean(0), 0.3)
        return centred

    def watch(self, rows: Tensor) -> None:
        pass


class Scattered(Watching):
    merged = "sum"

    def watch(self, rows: Tensor) -> None:
        self.kept.scatter_add_(0, rows.argmax(-1), torch.ones(len(rows)))


class InALoop(Watching):
    merged = "sum"
    dtype = torch.int64

    def watch(self, rows: Tensor) -> None:
        for code in rows.argmax(-1).tolist():
            self.kept[code] += 1


class Outliers(Watching):
    merged = "sum"
    dtype, shape = torch.int64, ()

    def watch(self, rows: Tensor) -> None:
        for row in rows:
            if row[0] > 0:
                self.kept += 1


class Tally(Mlp):
    """Counts in a plain number, which each update turns into a gain."""

    def add_parts(self) -> None:
        self.seen, self.gain = 0, 1.0

    def mixed(self, hidden: Tensor) -> Tensor:
        if self.training:
            self.seen += hidden.size(0)
        return hidden * self.gain

    def after_update(self) -> None:
        self.gain = 1 + self.seen / 100


class TallyInDict(Mlp):
    def add_parts(self) -> None:
        self.figures = {"positive": 0, "gain": 1.0}

    def mixed(self, hidden: Tensor) -> Tensor:
        if self.training:
            self.figures["positive"] += (hidden[:, 0] > 0).sum().item()
        return hidden * self.figures["gain"]

    def after_update(self) -> None:
        self.figures["gain"] = 1 + self.figures["positive"] / 400


class Logging(Mlp):
    """Keeps what it saw last for people to look at, which changes no result."""

    def add_parts(self) -> None:
        self.last, self.norms = None, []

    def mixed(self, hidden: Tensor) -> Tensor:
        self.last = hidden.detach()
        self.norms.append(float(self.last.norm()))
        return hidden


STATEFUL: dict[str, type[Mlp]] = {
    "expert_load": ExpertLoad,
    "running_mean": RunningMean,
    "samples_seen": SamplesSeen,
    "codes_used": CodesUsed,
    "largest": Largest,
    "float_sums": FloatSums,
    "calls_in_buffer": CallsInBuffer,
    "calls_in_attribute": CallsInAttribute,
    "calls_in_extra_state": CallsInExtraState,
    "annealed": Annealed,
    "loose_tensor": LooseTensor,
    "smallest": Smallest,
    "centre": Centre,
    "cluster_sizes": ClusterSizes,
    "histogram": Histogram,
    "ever_large": EverLarge,
    "idle": Idle,
    "queue": Queue,
    "by_helper": ByHelper,
    "by_hook": ByHook,
    "observed": Observed,
    "momentum": Momentum,
    "first_batch": FirstBatch,
    "centred": Centred,
    "scattered": Scattered,
    "in_a_loop": InALoop,
    "outliers": Outliers,
    "tally": Tally,
    "tally_in_dict": TallyInDict,
    "logging": Logging,
    "batch_norm": Normed,
}
LAYERS = STATELESS | STATEFUL
WITHOUT_RULE = {"cluster_sizes", "idle", "queue", "outliers", "tally_in_dict"}
"""No rule merges these. One worker updates them for each part, as a plain loop that accumulates would."""
USED_IN_TRAINING = {
    "expert_load": "load|bias",
    "calls_in_buffer": "kept",
    "calls_in_attribute": "calls",
    "calls_in_extra_state": "calls",
    "centred": "kept",
    "tally": "seen|gain",
    "tally_in_dict": "figures",
}
"""The layers whose forward pass changes state that influences the weights, with a pattern of its names."""


def acts_after_update(kind: type) -> bool:
    return issubclass(kind, Mlp) and kind.after_update is not Mlp.after_update
