"""Measures a model that has just been built, and may still be on the meta device, for the memory estimate."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from dataclasses import replace

import torch
from torch import Tensor, nn

from distroml.model.layout.footprint import ModelSize
from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.state.initialization.initial_weights import MODEL_SHARDING_STRATEGIES
from distroml.runtime.training.strategies.fsdp.casts import MIN_ELEMENTS
from distroml.runtime.training.strategies.fsdp.wrapping import default_units
from distroml.runtime.training.torch_compat import COMPILED
from distroml.spec.frameworks.fine_tunes.optimizer_checks import TORCH_OPTIMIZERS

ADAM_SLOTS = 2


def likely_size(adapter: FrameworkAdapter, model: nn.Module) -> ModelSize:
    """Estimate the model's size, assuming that all trainable weights get gradients and a custom optimizer is like Adam."""
    weights = list(model.parameters())
    layers = [_bytes_of(unit.parameters()) for unit in default_units(model)]
    cast = {
        name: weight
        for name, weight in model.named_parameters()
        if weight.dtype == torch.float32 and weight.dim() > 1
    }
    return ModelSize(
        weight_bytes=_bytes_of(weights),
        trained_bytes=_bytes_of(weight for weight in weights if weight.requires_grad),
        layer_bytes=max([0, *layers, *(weight.nbytes for weight in weights)]),
        optimizer_slots=_optimizer_slots(adapter),
        frozen_float32_bytes=_bytes_of(
            weight for weight in cast.values() if not weight.requires_grad
        ),
        untracked_bytes=_bytes_of(
            weight
            for name, weight in cast.items()
            if weight.requires_grad and (weight.numel() < MIN_ELEMENTS or f".{COMPILED}" in name)
        ),
    )


def certain_size(adapter: FrameworkAdapter, model: nn.Module) -> ModelSize:
    """Return a lower bound on the model's size on the adapter's device.

    Weights already on the device are not counted, since they may share memory or map a file. Neither are parameter
    subclasses, which may be quantized when moved. A custom adapter may leave any weight without a gradient, and may
    convert a sharded model before it is allocated.
    """
    likely = likely_size(adapter, model)
    if adapter.spec.distributed.kind in MODEL_SHARDING_STRATEGIES and _has_own_optimizer(adapter):
        return replace(likely, weight_bytes=0, trained_bytes=0)
    weight_bytes = _bytes_of(
        weight
        for weight in model.parameters()
        if type(weight) is nn.Parameter and weight.device.type != adapter.device.type
    )
    trained_bytes = _reached_bytes(model) if adapter.spec.huggingface is not None else 0
    return replace(likely, weight_bytes=weight_bytes, trained_bytes=trained_bytes)


def _optimizer_slots(adapter: FrameworkAdapter) -> int:
    knobs, section = adapter.spec.hyperparameters, adapter.spec.huggingface
    if section is not None and section.args.optim not in TORCH_OPTIMIZERS:
        return 0  # its state may be factored, quantized or paged out
    is_sgd = knobs.optimizer == "sgd" and not _has_own_optimizer(adapter)
    return int(knobs.momentum > 0) if is_sgd else ADAM_SLOTS


def _has_own_optimizer(adapter: FrameworkAdapter) -> bool:
    is_ours = adapter.spec.huggingface is not None
    return not is_ours and overrides(type(adapter), "build_optimizer", "new_state")


def _reached_bytes(model: nn.Module) -> int:
    """Return the total size of the weights of a Transformers model that text input produces gradients for.

    This runs a pass on the meta device, and so excludes a vision tower, for example. It returns 0 if the pass fails, as
    it does with data-dependent control flow.
    """
    try:
        twin = copy.deepcopy(model).to("meta").eval()
        tokens = torch.zeros(1, 2, dtype=torch.int64, device="meta")
        inputs = {"decoder_input_ids": tokens} if twin.config.is_encoder_decoder else {}
        with torch.random.fork_rng(devices=[]):
            # Without a cache Transformers reads the positions, to look for packed sequences.
            twin(input_ids=tokens, use_cache=True, **inputs).logits.sum().backward()
    except Exception:
        return 0
    return _bytes_of(weight for weight in twin.parameters() if weight.grad is not None)


def _bytes_of(weights: Iterable[Tensor]) -> int:
    return sum(weight.nbytes for weight in weights)
