"""Blocks that map [samples, positions, WIDTH] to the same, and wrappers around them.

No block lets padding reach the positions before it, and statistics are taken at the first position. So the result does not
depend on how far a batch is padded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint

WIDTH, INNER, EXPERTS, MAX_POSITIONS = 8, 12, 4, 16


class Mlp(nn.Module):
    """All blocks have ``up`` and ``down``, for wrappers and tensor plans."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, INNER), nn.Linear(INNER, WIDTH)
        self.add_parts()
        self.reset_parameters()

    def add_parts(self) -> None:
        pass

    def reset_parameters(self) -> None:
        """Sets the block's own buffers."""

    def after_update(self) -> None:
        """Called by a hook of the optimizer."""

    def mixed(self, hidden: Tensor) -> Tensor:
        return hidden

    def forward(self, hidden: Tensor) -> Tensor:
        return hidden + self.down(self.up(self.mixed(hidden)).tanh())


class Gated(Mlp):
    def add_parts(self) -> None:
        self.gate, self.norm = nn.Linear(WIDTH, INNER, bias=False), nn.RMSNorm(WIDTH, eps=1e-5)

    def forward(self, hidden: Tensor) -> Tensor:
        normed = self.norm(hidden)
        return hidden + self.down(functional.silu(self.gate(normed)) * self.up(normed))


class Scaled(Mlp):
    """Has parameters of its own, one of them a single number."""

    def add_parts(self) -> None:
        self.gain, self.shift = nn.Parameter(torch.ones(())), nn.Parameter(torch.zeros(1, 1, WIDTH))

    def mixed(self, hidden: Tensor) -> Tensor:
        return hidden * self.gain + self.shift


class Attention(Mlp):
    def add_parts(self) -> None:
        self.attention = nn.MultiheadAttention(WIDTH, 2, bias=False, batch_first=True)

    def mixed(self, hidden: Tensor) -> Tensor:
        later = torch.ones(hidden.shape[1], hidden.shape[1], dtype=torch.bool).triu(1)
        return self.attention(hidden, hidden, hidden, attn_mask=later, need_weights=False)[0]


class Recurrent(Mlp):
    def add_parts(self) -> None:
        self.cell = nn.GRU(WIDTH, WIDTH, batch_first=True)

    def mixed(self, hidden: Tensor) -> Tensor:
        return self.cell(hidden)[0]


class Convolution(Mlp):
    def add_parts(self) -> None:
        self.convolution = nn.Conv1d(WIDTH, WIDTH, 3, padding=2, groups=2)

    def mixed(self, hidden: Tensor) -> Tensor:
        return self.convolution(hidden.mT)[..., :-2].mT


class Masked(Mlp):
    """Gets the mask from a model that looks at its signature."""

    def forward(self, hidden: Tensor, mask: Tensor | None = None) -> Tensor:
        if mask is None:
            return super().forward(hidden)
        mean = (hidden * mask[..., None]).sum(1, keepdim=True) / mask.sum(1)[:, None, None]
        return hidden + super().forward(mean)


class Twice(Mlp):
    def forward(self, hidden: Tensor) -> Tensor:
        return super().forward(super().forward(hidden))


class Unused(Mlp):
    def add_parts(self) -> None:
        self.pooler = nn.Linear(WIDTH, WIDTH)


class ReadsWeight(Mlp):
    """Uses a layer's weight without calling the layer."""

    def add_parts(self) -> None:
        self.table = nn.Linear(WIDTH, WIDTH, bias=False)

    def mixed(self, hidden: Tensor) -> Tensor:
        return hidden @ self.table.weight


class Positions(Mlp):
    """Has a table that is in no file, like the rotary ones."""

    def add_parts(self) -> None:
        self.register_buffer("angles", torch.empty(MAX_POSITIONS, 1), persistent=False)

    def reset_parameters(self) -> None:
        self.angles.copy_(torch.arange(MAX_POSITIONS)[:, None] * 0.3)

    def mixed(self, hidden: Tensor) -> Tensor:
        return hidden * self.angles[: hidden.shape[1]].cos()


class Cached(Mlp):
    """Keeps a table in a plain attribute, and makes it anew for a longer batch."""

    table: Tensor | None = None

    def mixed(self, hidden: Tensor) -> Tensor:
        if self.table is None or len(self.table) < hidden.shape[1]:
            self.table = torch.arange(hidden.shape[1])[:, None].cos()
        return hidden * self.table[: hidden.shape[1]]


class Experts(Mlp):
    """Calls only the experts that a sample chose, so some get no gradient on some workers."""

    def add_parts(self) -> None:
        self.router = nn.Linear(WIDTH, EXPERTS)
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(EXPERTS))

    def chosen(self, scores: Tensor) -> Tensor:
        return scores.argmax(-1)

    def mixed(self, hidden: Tensor) -> Tensor:
        scores = self.router(hidden[:, 0]).softmax(-1)
        chosen, mixed = self.chosen(scores), torch.zeros_like(hidden)
        for number in chosen.unique().tolist():
            rows = chosen == number
            weighted = self.experts[number](hidden[rows]) * scores[rows, number, None, None]
            mixed[rows] = weighted.to(mixed.dtype)
        return mixed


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
    dtype, shape = torch.int64, ()

    def watch(self, rows: Tensor) -> None:
        self.kept += len(rows)


class CodesUsed(Watching):
    dtype = torch.bool

    def watch(self, rows: Tensor) -> None:
        self.kept[rows.argmax(-1)] = True


class Largest(Watching):
    """As the observers of quantization."""

    def watch(self, rows: Tensor) -> None:
        self.kept.copy_(torch.maximum(self.kept, rows.abs().amax(0)))


class FloatSums(Watching):
    """As the sizes of a codebook's clusters."""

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


class Normed(Mlp):
    def add_parts(self) -> None:
        self.norm = nn.BatchNorm1d(WIDTH, eps=0.1)

    def mixed(self, hidden: Tensor) -> Tensor:
        return hidden + self.norm(hidden[:, :2].mT).mT[:, :1]


class FrozenNorm(Normed):
    def train(self, mode: bool = True) -> FrozenNorm:
        super().train(mode)
        self.norm.eval()
        return self

    def add_parts(self) -> None:
        super().add_parts()
        self.norm.eval()


class Dropping(Mlp):
    def mixed(self, hidden: Tensor) -> Tensor:
        return functional.dropout(hidden, 0.2, self.training)


STATELESS: dict[str, type[Mlp]] = {
    "mlp": Mlp,
    "gated": Gated,
    "scaled": Scaled,
    "attention": Attention,
    "recurrent": Recurrent,
    "convolution": Convolution,
    "masked": Masked,
    "twice": Twice,
    "unused": Unused,
    "reads_weight": ReadsWeight,
    "positions": Positions,
    "cached": Cached,
    "experts": Experts,
    "frozen_norm": FrozenNorm,
    "dropout": Dropping,
}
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
    "batch_norm": Normed,
}
LAYERS = STATELESS | STATEFUL
PER_CALL = {
    "running_mean",
    "calls_in_buffer",
    "calls_in_attribute",
    "calls_in_extra_state",
    "spectral_norm",
}
"""These change with each call, so in a plain loop too they depend on the number of parts that are accumulated."""


class Lora(nn.Module):
    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base_layer = base.requires_grad_(False)
        self.lora_A = nn.Linear(base.in_features, 2, bias=False)
        self.lora_B = nn.Linear(2, base.out_features, bias=False)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.base_layer(inputs) + self.lora_B(self.lora_A(inputs))


class Recomputed(nn.Module):
    def __init__(self, block: nn.Module, *, reentrant: bool) -> None:
        super().__init__()
        self.block, self.reentrant = block, reentrant

    def forward(self, hidden: Tensor) -> Tensor:
        if self.reentrant and torch.is_grad_enabled() and not hidden.requires_grad:
            hidden = hidden.detach().requires_grad_()
        return checkpoint(self.block, hidden, use_reentrant=self.reentrant)


def _on_up(change: Callable[[Any], nn.Module]) -> Callable[[Mlp], nn.Module]:
    def wrap(block: Mlp) -> nn.Module:
        block.up = change(block.up)
        return block

    return wrap


def _checkpoint_wrapper(block: nn.Module) -> nn.Module:
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    return checkpoint_wrapper(block)


RESHAPING: dict[str, Callable[[Mlp], nn.Module]] = {
    "lora": _on_up(Lora),
    "weight_norm": _on_up(parametrizations.weight_norm),
    "spectral_norm": _on_up(parametrizations.spectral_norm),
    "recomputed": lambda block: Recomputed(block, reentrant=False),
    "reentrant": lambda block: Recomputed(block, reentrant=True),
    "frozen": lambda block: block.requires_grad_(False),
}
TRANSPARENT: dict[str, Callable[[nn.Module], nn.Module]] = {
    "checkpoint_wrapper": _checkpoint_wrapper,
    "compiled": lambda block: torch.compile(block, backend="eager"),
}
"""Wrappers that must not change any name."""
RECOMPUTING = ("recomputed", "reentrant", "checkpoint_wrapper")
