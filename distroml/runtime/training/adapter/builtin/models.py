"""The built-in models: a multi-layer perceptron, a small convolutional net, a small GPT."""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import pairwise
from typing import TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional

INITIAL_STD = 0.02

Hidden: TypeAlias = Tensor | tuple[Tensor, Tensor]
"""The value passed between transformer layers: activations, plus token positions for packed documents."""


class _Layer(nn.Module):
    """A pipeline layer that wraps a model's method and owns the modules that the method uses."""

    def __init__(self, method: Callable[..., Hidden], *used: nn.Module) -> None:
        super().__init__()
        self.forward, self.used = method, nn.ModuleList(used)


class MLP(nn.Module):
    """Linear layers with ReLU between them: [n, inputs] to [n, classes]."""

    def __init__(self, inputs: int, hidden: int, layers: int, classes: int) -> None:
        super().__init__()
        widths = [inputs, *[hidden] * layers]
        blocks: list[nn.Module] = []
        for before, after in pairwise(widths):
            blocks += [nn.Linear(before, after), nn.ReLU()]
        self.net = nn.Sequential(*blocks, nn.Linear(widths[-1], classes))

    def forward(self, inputs: Tensor) -> Tensor:
        scores: Tensor = self.net(inputs.flatten(1))
        return scores

    def layers(self) -> list[nn.Module]:
        return [nn.Flatten(), *self.net]


class CNN(nn.Module):
    """Two convolutions with BatchNorm, pooling and a linear head: [n, pixels] to [n, classes].

    The pixels of one sample are laid out as a square for each of its ``colours``, padded with zeros.
    """

    def __init__(
        self, inputs: int, channels: int, dropout: float, classes: int, colours: int = 1
    ) -> None:
        super().__init__()
        self.colours, self.side = colours, math.isqrt(inputs // colours - 1) + 1
        pooled = max(1, self.side // 2)
        self.features = nn.Sequential(
            nn.Conv2d(colours, channels, 3, padding=1, bias=False),
            nn.BatchNorm2d(channels),
            nn.ReLU(),
            nn.Conv2d(channels, 2 * channels, 3, padding=1, bias=False),
            nn.BatchNorm2d(2 * channels),
            nn.ReLU(),
            nn.MaxPool2d(2) if self.side > 1 else nn.Identity(),
        )
        self.head = nn.Sequential(
            nn.Flatten(), nn.Dropout(dropout), nn.Linear(2 * channels * pooled**2, classes)
        )

    def forward(self, inputs: Tensor) -> Tensor:
        scores: Tensor = self.head(self.features(self._square(inputs)))
        return scores

    def layers(self) -> list[nn.Module]:
        return [_Layer(self._square), *self.features, *self.head]

    def _square(self, inputs: Tensor) -> Tensor:
        pixels = inputs.flatten(1)
        missing = self.colours * self.side**2 - pixels.shape[1]
        if missing:
            pixels = functional.pad(pixels, (0, missing))
        return pixels.view(-1, self.colours, self.side, self.side)


class Block(nn.Module):
    """A pre-norm transformer block: causal self-attention and a two-layer MLP, each with a residual.

    The last block (``is_last``) drops the token positions from its output, since no later layer needs them.
    """

    def __init__(self, width: int, heads: int, dropout: float, *, is_last: bool) -> None:
        super().__init__()
        self.heads, self.dropout, self.is_last = heads, dropout, is_last
        self.norm_attention, self.norm_mlp = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.project = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width), nn.Dropout(dropout)
        )

    def forward(self, hidden: Hidden) -> Hidden:
        x, positions = hidden if isinstance(hidden, tuple) else (hidden, None)
        n, length, width = x.shape
        qkv = self.qkv(self.norm_attention(x)).view(n, length, 3, self.heads, width // self.heads)
        query, key, value = qkv.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(
            query,
            key,
            value,
            attn_mask=None if positions is None else _within_documents(positions),
            is_causal=positions is None,
            dropout_p=self.dropout if self.training else 0.0,
        )
        x = x + functional.dropout(
            self.project(attended.transpose(1, 2).reshape(n, length, width)),
            self.dropout,
            self.training,
        )
        out: Tensor = x + self.mlp(self.norm_mlp(x))
        return out if positions is None or self.is_last else (out, positions)


def _within_documents(positions: Tensor) -> Tensor:
    """Return a causal attention mask, bool [n, 1, query, key], that does not cross document boundaries."""
    at = torch.arange(positions.shape[1], device=positions.device)
    back = at[:, None] - at
    return (back >= 0) & (back <= positions[:, None, :, None])


class Transformer(nn.Module):
    """A decoder-only transformer (Radford et al., 2019): tokens int64 [n, length] to scores
    [n, length, vocabulary]. Packed documents are int64 [n, length, 2]: each token with its position in its document.

    Args:
        tied: share the token embedding with the output layer (Press and Wolf, EACL 2017).
    """

    def __init__(
        self,
        vocabulary: int,
        context: int,
        layers: int,
        heads: int,
        width: int,
        dropout: float,
        tied: bool = True,
    ) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Embedding(context, width)
        self.blocks = nn.ModuleList(
            Block(width, heads, dropout, is_last=at == layers - 1) for at in range(layers)
        )
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary, bias=False)
        self.dropout = dropout
        for name, parameter in self.named_parameters():
            if parameter.dim() > 1:
                # residual outputs start smaller the deeper the stack
                deep = name.endswith(("project.weight", "mlp.2.weight"))
                nn.init.normal_(parameter, std=INITIAL_STD / (math.sqrt(2 * layers) if deep else 1))
        if tied:
            self.head.weight = self.tokens.weight

    def forward(self, tokens: Tensor) -> Tensor:
        x = self._embed(tokens)
        for block in self.blocks:
            x = block(x)
        scores: Tensor = self.head(self.norm(x))
        return scores

    def layers(self) -> list[nn.Module]:
        embedding = _Layer(self._embed, self.tokens, self.positions)
        return [embedding, *self.blocks, self.norm, self.head]

    def _embed(self, tokens: Tensor) -> Hidden:
        if is_packed := tokens.dim() == 3:
            tokens, positions = (column.contiguous() for column in tokens.unbind(2))
        else:
            positions = torch.arange(tokens.shape[1], device=tokens.device)
        x = self.tokens(tokens) + self.positions(positions)
        x = functional.dropout(x, self.dropout, self.training)
        return (x, positions) if is_packed else x
