"""The layers and the plan of the Llama in the examples compute what the model does."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from distroml.runtime.training.strategies.mesh.pipeline.packing import cloned
from distroml.runtime.training.strategies.mesh.tensor.plan import styles_of
from distroml.spec import JobSpec

pytestmark = pytest.mark.frameworks


def test_llama_can_be_split_into_stages_and_slices() -> None:
    pytest.importorskip("transformers")
    from examples.llama import LlamaAdapter

    adapter = LlamaAdapter()
    adapter.spec = JobSpec(model_options={"layers": 2, "width": 16})
    model, tokens = adapter.new_state().model, torch.arange(12).view(2, 6)

    in_turn = nn.Sequential(*adapter.pipeline_layers(model))
    assert torch.equal(in_turn(tokens), cloned(model(tokens)).logits)
    assert {*styles_of(model, adapter.tensor_plan(model)).values()} == {"colwise", "rowwise"}
