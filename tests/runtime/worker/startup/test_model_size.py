"""What is likely and what is certain of a model's size, for real architectures on the meta device."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import transformers
from torch import nn

from distroml.model.layout.footprint import ModelSize
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.worker.startup.model_size import certain_size, likely_size
from distroml.spec import convert_spec
from tests.model.layout.test_fit import FINE_TUNE, LLAMA_7B, LLAMA_70B

pytestmark = pytest.mark.frameworks

LARGE = {
    "hidden_size": 8192, "intermediate_size": 28672, "num_hidden_layers": 80, "num_attention_heads": 64, "num_key_value_heads": 8,
}  # fmt: skip


def adapter_of(fields: dict[str, Any]) -> FrameworkAdapter:
    adapter = FrameworkAdapter()
    adapter.spec = convert_spec(fields)
    return adapter


def on_meta(config: Any) -> nn.Module:
    with torch.device("meta"):
        return transformers.AutoModelForCausalLM.from_config(config)


@pytest.mark.integration("7B")
@pytest.mark.parametrize(("shape", "size"), [({}, LLAMA_7B), (LARGE, LLAMA_70B)], ids=["7B", "70B"])
def test_all_of_a_llama_is_certain(shape: dict[str, int], size: ModelSize) -> None:
    adapter, model = adapter_of(FINE_TUNE), on_meta(transformers.LlamaConfig(**shape))
    assert likely_size(adapter, model) == certain_size(adapter, model) == size
    assert all(weight.is_meta and weight.grad is None for weight in model.parameters())


def test_the_weights_whose_half_precision_copies_stay_are_measured() -> None:
    large, small, frozen, compiled, rounded = (
        nn.Linear(width, width, device="meta") for width in (256, 128, 300, 400, 500)
    )
    layers = (
        large,
        small,
        frozen.requires_grad_(False),
        torch.compile(compiled),
        rounded.bfloat16().requires_grad_(False),
    )
    size = likely_size(adapter_of({}), nn.Sequential(*layers))  # type: ignore[arg-type]
    assert size.frozen_float32_bytes == frozen.weight.nbytes
    assert size.untracked_bytes == small.weight.nbytes + compiled.weight.nbytes


def test_weights_that_no_text_reaches_are_not_certain_to_be_trained() -> None:
    adapter, model = adapter_of(FINE_TUNE), on_meta(transformers.LlamaConfig(num_hidden_layers=1))
    text_bytes = likely_size(adapter, model).trained_bytes
    model.vision_tower = nn.Linear(1024, 1024, device="meta")
    assert certain_size(adapter, model).trained_bytes == text_bytes


def test_of_an_adapters_own_model_only_weights_without_memory_are_certain() -> None:
    model = nn.Sequential(nn.Linear(8, 8, bias=False), nn.Linear(4, 4, bias=False, device="meta"))
    size = certain_size(adapter_of({}), model)
    assert (size.weight_bytes, size.trained_bytes) == (4 * 4 * 4, 0)
