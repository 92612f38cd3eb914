"""A small transformer that every strategy can partition, and its data."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

VOCABULARY, HEADS, LAYERS = 64, 4, 4


def attention(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    return functional.scaled_dot_product_attention(query, key, value, is_causal=True)


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm_attention, self.norm_mlp = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.project = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(self.norm_attention(x)).unflatten(-1, (3, HEADS, -1))
        attended = attention(*qkv.permute(2, 0, 3, 1, 4))
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        hidden = functional.gelu(self.up(self.norm_mlp(x)))
        return x + functional.dropout(self.down(hidden), 0.1, self.training)


def transformer(width: int) -> nn.Sequential:
    """Build a model that maps int64 tokens [n, context] to next-token logits [n, context, VOCABULARY]."""
    blocks = (Block(width) for _ in range(LAYERS))
    return nn.Sequential(nn.Embedding(VOCABULARY, width), *blocks, nn.Linear(width, VOCABULARY))


def samples(count: int, context: int, seed: int = 0) -> tuple[Tensor, Tensor]:
    """Return random int64 tokens [count, context] and their next-token targets."""
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(VOCABULARY, (count, context + 1), generator=generator)
    return tokens[:, :-1], tokens[:, 1:]


def loss_of(scores: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(scores.flatten(0, -2), targets.flatten())
