"""A Llama from Hugging Face's ``transformers`` that trains under any strategy, on the data of ``gpt.py``::

    distroml submit examples/gpt_hybrid.yaml --set entrypoint=examples.llama:LlamaAdapter --follow

The nodes need ``transformers``. Nothing is downloaded.
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

import distroml
from examples.gpt import HELD_OUT, VOCABULARY, windows


class Block(nn.Module):
    """A decoder layer whose only input is the previous layer's output. Without a mask, ``sdpa`` is causal."""

    def __init__(self, layer: nn.Module, rotary: nn.Module) -> None:
        super().__init__()
        self.layer, self.rotary = layer, rotary

    def forward(self, x: Tensor) -> Tensor:
        positions = torch.arange(x.shape[1], device=x.device).unsqueeze(0)
        return self.layer(x, position_embeddings=self.rotary(x, positions))


class LlamaAdapter(distroml.FrameworkAdapter):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        width = int(spec.model_options.get("width", 64))
        config = LlamaConfig(
            vocab_size=VOCABULARY,
            hidden_size=width,
            intermediate_size=3 * width,
            num_hidden_layers=int(spec.model_options.get("layers", 4)),
            num_attention_heads=4,
            use_cache=False,
        )
        with torch.device("meta"):
            model = LlamaForCausalLM(config)
        model.set_attn_implementation("sdpa")
        self.init_weights = model._init_weights
        return model

    def init_module(self, name: str, module: nn.Module) -> None:
        self.init_weights(module)

    def build_dataset(self, spec: distroml.JobSpec) -> TensorDataset:
        return windows(slice(HELD_OUT, None))

    def build_holdout(self, spec: distroml.JobSpec) -> TensorDataset:
        return windows(slice(0, HELD_OUT))

    def forward(self, module: nn.Module, batch: Any) -> Tensor:
        outputs = module(batch[0])  # a pipeline returns the output of its last layer
        return outputs if isinstance(outputs, Tensor) else outputs.logits

    def pipeline_layers(self, model: Any) -> list[nn.Module]:
        body = model.model
        blocks = (Block(layer, body.rotary_emb) for layer in body.layers)
        return [body.embed_tokens, *blocks, body.norm, model.lm_head]

    def tensor_plan(self, model: Any) -> dict[str, str]:
        return {f"model.{name}": style for name, style in model.config.base_model_tp_plan.items()}
