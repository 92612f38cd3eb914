"""A Llama on the meta device with a LoRA of peft and a new head, and nothing that says how to initialize them."""

from __future__ import annotations

from typing import Any

import peft
import torch
from torch import nn
from torch.utils.data import TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

import distroml
from examples.llama import LlamaAdapter

CONFIG = LlamaConfig(
    vocab_size=40,
    hidden_size=16,
    intermediate_size=16,
    num_hidden_layers=2,
    num_attention_heads=2,
    initializer_range=0.5,
    use_cache=False,
)


def tuned() -> Any:
    model = peft.get_peft_model(
        LlamaForCausalLM(CONFIG), peft.LoraConfig(r=2, target_modules=["q_proj"])
    )
    model.lm_head.requires_grad_()
    return model


class Tuned(LlamaAdapter):
    init_module = distroml.FrameworkAdapter.init_module
    build_holdout = distroml.FrameworkAdapter.build_holdout

    def build_model(self, spec: Any) -> nn.Module:
        with torch.device("meta"):
            return tuned()

    def build_dataset(self, spec: Any) -> TensorDataset:
        tokens = torch.randint(40, (8, 7), generator=torch.Generator().manual_seed(1))
        return TensorDataset(tokens[:, :-1], tokens[:, 1:])

    def pipeline_layers(self, model: Any) -> list[nn.Module]:
        return super().pipeline_layers(model.get_base_model())

    def tensor_plan(self, model: Any) -> dict[str, str]:
        styles = {"gate_proj": "colwise", "up_proj": "colwise", "down_proj": "rowwise"}
        return {f"base_model.model.model.layers.*.mlp.{at}": one for at, one in styles.items()}
