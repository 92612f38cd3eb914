"""A small byte-level GPT, trained on Python's standard library. The same adapter runs under every strategy::

    distroml submit examples/gpt_zero.yaml --follow       # or gpt_fsdp, gpt_pipeline, gpt_hybrid

Start the nodes in a directory from which this file can be imported. The model has 50 million parameters with
``model_options: {layers: 16, width: 512}``.
"""

import sysconfig
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import distroml

VOCABULARY, CONTEXT, HEADS = 256, 64, 4
HELD_OUT = 128


class Embedding(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, width)
        self.positions = nn.Embedding(CONTEXT, width)

    def forward(self, tokens: Tensor) -> Tensor:
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        return self.tokens(tokens) + self.positions(positions)


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm_attention, self.norm_mlp = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.project = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(self.norm_attention(x)).unflatten(-1, (3, HEADS, -1))
        query, key, value = qkv.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        hidden = functional.gelu(self.up(self.norm_mlp(x)))
        return x + functional.dropout(self.down(hidden), 0.1, self.training)


class GPT(nn.Module):
    """A transformer that maps bytes (int64 [n, length]) to next-byte logits [n, length, VOCABULARY]."""

    def __init__(self, layers: int, width: int) -> None:
        super().__init__()
        self.embedding = Embedding(width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, VOCABULARY, bias=False)
        self.head.weight = self.embedding.tokens.weight

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.norm(self.blocks(self.embedding(tokens))))


class GPTAdapter(distroml.FrameworkAdapter):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        options = spec.model_options
        with torch.device("meta"):  # no worker has to hold the whole model
            return GPT(int(options.get("layers", 4)), int(options.get("width", 64)))

    def init_module(self, name: str, module: nn.Module) -> None:
        super().init_module(name, module)
        if isinstance(module, nn.Linear | nn.Embedding):
            nn.init.normal_(module.weight, std=0.02)

    def build_dataset(self, spec: distroml.JobSpec) -> TensorDataset:
        return windows(slice(HELD_OUT, None))

    def build_holdout(self, spec: distroml.JobSpec) -> TensorDataset:
        return windows(slice(0, HELD_OUT))

    def pipeline_layers(self, model: nn.Module) -> list[nn.Module]:
        """Return the layers in execution order. Only pipeline parallelism needs this."""
        assert isinstance(model, GPT)
        return [model.embedding, *model.blocks, model.norm, model.head]

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        """Return how to split each linear layer. Only tensor parallelism needs this."""
        return {
            "blocks.*.qkv": "colwise",
            "blocks.*.project": "rowwise",
            "blocks.*.up": "colwise",
            "blocks.*.down": "rowwise",
        }


def windows(which: slice) -> TensorDataset:
    """Return windows of bytes (int64 [n, CONTEXT]), with the next byte at each position as the target."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-d]*.py"))
    text = bytearray().join(file.read_bytes() for file in files)
    rows = torch.frombuffer(text, dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT)[which].long()
    return TensorDataset(rows[:, :-1], rows[:, 1:])
