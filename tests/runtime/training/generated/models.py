"""A small language model of a job's blocks, with its hooks and its tied and frozen weights."""

from __future__ import annotations

import inspect
import zlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from tests.runtime.training.generated.data import PAD, PATCH, PATCH_WIDTH, VOCABULARY
from tests.runtime.training.generated.job import Job
from tests.runtime.training.generated.layers import WIDTH
from tests.runtime.training.generated.stateful import LAYERS
from tests.runtime.training.generated.wrappers import RESHAPING, TRANSPARENT

UNFREEZING_STEP = 2


class Entry(nn.Module):
    """Patches of pictures take the places of a special token."""

    def __init__(self, tokens: nn.Module, patches: nn.Module | None) -> None:
        super().__init__()
        self.tokens, self.patches = tokens, patches

    def forward(self, tokens: Tensor, patches: Tensor | None = None) -> tuple[Tensor, Tensor]:
        hidden = self.tokens(tokens)
        if self.patches is not None:
            embedded = self.patches(patches).to(hidden.dtype)
            hidden = hidden.masked_scatter((tokens == PATCH)[..., None], embedded)
        return hidden, tokens != PAD


class Passing(nn.Module):
    """Gives a block the mask if it takes one, and passes the mask on unless it is the last."""

    def __init__(self, block: nn.Module, *, is_last: bool = False) -> None:
        super().__init__()
        self.block, self.is_last = block, is_last

    def forward(self, given: tuple[Tensor, Tensor]) -> Any:
        hidden, mask = given
        takes_mask = "mask" in inspect.signature(self.block.forward).parameters
        hidden = self.block(hidden, mask=mask) if takes_mask else self.block(hidden)
        return hidden if self.is_last else (hidden, mask)


class Stack(nn.Module):
    def __init__(self, tokens: nn.Module, blocks: list[nn.Module], *, has_patches: bool) -> None:
        super().__init__()
        self.tokens, self.blocks = tokens, nn.ModuleList(blocks)
        self.patches = nn.Linear(PATCH_WIDTH, WIDTH) if has_patches else None
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY)

    def layers(self) -> list[nn.Module]:
        first, last = Entry(self.tokens, self.patches), Passing(self.norm, is_last=True)
        return [first, *map(Passing, self.blocks), last, self.head]

    def forward(self, *inputs: Tensor) -> Tensor:
        first, *others = self.layers()
        passed = first(*inputs)
        for layer in others:
            passed = layer(passed)
        return passed


def is_stack(job: Job) -> bool:
    return job.form == "stack" or job.shape == "patches"


def network(job: Job, *, salt: str = "", compiles: bool = True) -> nn.Module:
    """The model, on the default device. Another ``salt`` gives other weights."""
    parts = [block.partition("/")[::2] for block in ("mlp", *job.blocks)]
    blocks = [RESHAPING.get(wrapper, _same)(LAYERS[layer]()) for layer, wrapper in parts]
    padding = PAD if "padding_idx" in job.traits else None
    tokens = nn.Embedding(VOCABULARY, WIDTH, padding, sparse="sparse" in job.traits)
    model: nn.Module
    if is_stack(job):
        model = Stack(tokens, blocks, has_patches=job.shape == "patches")
    else:
        ends = {"norm": nn.LayerNorm(WIDTH), "head": nn.Linear(WIDTH, VOCABULARY)}
        model = nn.Sequential(OrderedDict(tokens=tokens, blocks=nn.Sequential(*blocks), **ends))
    for name, change in TRAITS.items():
        if name in job.traits:
            change(model)
    if not tokens.weight.is_meta:
        # backwards: a tied weight gets the values of the first module that has it
        for name, module in reversed(list(model.named_modules())):
            initialize(salt + name, module)
    for at, (_, wrapper) in enumerate(parts):
        if wrapper in TRANSPARENT and (compiles or wrapper != "compiled"):
            model.blocks[at] = TRANSPARENT[wrapper](model.blocks[at])
    return model


@torch.no_grad()
def initialize(name: str, module: nn.Module) -> None:
    """Values for the module's own parameters that depend on nothing but its name."""
    own = dict(module.named_parameters(recurse=False))
    own |= {leaf: one for leaf, one in module.named_buffers(recurse=False) if leaf in ("_u", "_v")}
    for leaf, tensor in own.items():
        generator = torch.Generator().manual_seed(zlib.crc32(f"{name}.{leaf}".encode()))
        is_gain = tensor.dim() < 2 and leaf in ("weight", "gain")
        tensor.copy_(0.3 * torch.randn(tensor.shape, generator=generator, device="cpu") + is_gain)


def tensor_plan(job: Job, model: nn.Module) -> dict[str, str]:
    plan = {"blocks.0.up": "colwise", "blocks.0.down": "rowwise"}
    if "blocks" in job.plan:
        for at, block in enumerate(job.blocks, 1):
            if block.partition("/")[2] in ("", "frozen", "checkpoint_wrapper"):
                plan |= {f"blocks.{at}.up": "colwise", f"blocks.{at}.down": "rowwise"}
    if "ends" in job.plan:
        plan |= {"tokens": "embedding", "head": "colwise"}
    return plan


def _same(block: nn.Module) -> nn.Module:
    return block


def _tie(model: nn.Module) -> None:
    model.head.weight = model.tokens.weight


def _tie_within(model: nn.Module) -> None:
    model.norm.bias = model.blocks[0].down.bias


def _only_new_rows(gradient: Tensor) -> Tensor:
    return gradient * (torch.arange(VOCABULARY) >= VOCABULARY // 2)[:, None]


def _clear_half(parameter: Tensor) -> None:
    parameter.grad[::2] = 0


TRAITS: dict[str, Callable[[nn.Module], object]] = {
    "tied": _tie,
    "tied_bias": _tie_within,
    "padding_idx": _same,
    "sparse": _same,
    "row_hook": lambda model: model.tokens.weight.register_hook(_only_new_rows),
    "scaling_hook": lambda model: model.norm.weight.register_hook(lambda gradient: 3 * gradient),
    "accumulated_hook": lambda model: model.norm.bias.register_post_accumulate_grad_hook(
        _clear_half
    ),
    "forward_hook": lambda model: model.blocks[0].register_forward_hook(
        lambda _, inputs, output: 0.5 * output
    ),
    "pre_hook": lambda model: model.norm.register_forward_pre_hook(
        lambda _, inputs: inputs[0].tanh()
    ),
    "backward_hook": lambda model: model.norm.register_full_backward_hook(
        lambda _, inputs, outputs: tuple(one if one is None else 0.5 * one for one in inputs)
    ),
    "marked": lambda model: setattr(model.norm.weight, "rate_factor", 0.1),
    "frozen_tokens": lambda model: model.tokens.requires_grad_(False),
    "frozen_bias": lambda model: model.head.bias.requires_grad_(False),
    "unfrozen_later": lambda model: model.blocks[0].requires_grad_(False),
    "frozen_later": _same,
    "clamped": _same,
}
"""In the order in which they are applied. Those that change nothing here act in ``network`` or ``program``."""
