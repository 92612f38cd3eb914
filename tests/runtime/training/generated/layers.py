"""Blocks that map [samples, positions, WIDTH] to the same.

No block lets padding reach the positions before it, and statistics are taken at the first position. So the result does not
depend on how far a batch is padded.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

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
