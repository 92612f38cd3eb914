"""The attention implementation and the settings of a LoRA take effect, or are refused by name; without workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from distroml.errors import InvalidSpec
from distroml.spec.frameworks.fine_tunes.model_checks import check_same_base
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import Start
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start
from tests.runtime.training.frameworks.huggingface.test_export import SAMPLES, changed
from tests.runtime.training.frameworks.huggingface.weights.test_multimodal import (
    assert_exports_work,
    assert_same_outputs,
)

pytestmark = pytest.mark.frameworks


@pytest.mark.parametrize("name", ["eager", "sdpa"])
def test_attention_is_computed_as_the_job_says(start: Start, tmp_path: Path, name: str) -> None:
    adapter = start(SAMPLES, attn_implementation=name)
    model, _ = changed(adapter, tmp_path)
    with torch.autograd.profiler.profile() as profile:
        adapter.forward(model, adapter.collate(SAMPLES))
    assert any("scaled_dot_product" in event.name for event in profile.function_events) == (
        name == "sdpa"
    )


def test_layers_ranks_and_scales_are_those_of_the_job(start: Start, tmp_path: Path) -> None:
    lora = {
        "layers_to_transform": [1],
        "layers_pattern": "layers",
        "rank_pattern": {"q_proj": 2},
        "alpha_pattern": {"v_.*": 64},
    }
    base = models.llama(tmp_path / "base")
    model, _ = changed(
        start(SAMPLES, base, lora=lora | {"init_lora_weights": "gaussian"}), tmp_path, scale=0
    )
    layers = {
        name: model.base_model.model.get_submodule(name) for name in model.targeted_module_names
    }
    assert {
        name: (layer.r["default"], layer.scaling["default"]) for name, layer in layers.items()
    } == {
        "model.layers.1.self_attn.q_proj": (2, 4),
        "model.layers.1.self_attn.v_proj": (8, 8),
    }
    query = layers["model.layers.1.self_attn.q_proj"]
    assert query.lora_A["default"].weight.max() > query.in_features**-0.5  # the default's bound


@pytest.mark.slow
def test_a_lora_on_experts_begins_without_effect(start: Start, tmp_path: Path) -> None:
    base = models.mixtral(tmp_path / "base")
    adapter = start(
        SAMPLES, base, lora={"target_parameters": ["experts.gate_up_proj", "experts.down_proj"]}
    )
    model, _ = changed(adapter, tmp_path, scale=0)
    assert len(model.targeted_parameter_names) == 4
    assert_same_outputs(model, transformers.AutoModelForCausalLM.from_pretrained(base))
    assert_exports_work(*changed(adapter, tmp_path), base)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize(
    ("section", "field"),
    [
        ({"attn_implementation": "spda"}, "attn_implementation"),
        ({"attn_implementation": "flash_attention_2"}, "attn_implementation"),
        ({"lora": {"init_lora_weights": "pissa"}}, "lora.init_lora_weights"),
        ({"lora": {"target_parameters": ["experts.down_proj"]}}, "lora.target_parameters"),
        ({"lora": {"layers_to_transform": [1, 2]}}, "lora.layers_to_transform"),
        ({"lora": {"layers_to_transform": 0, "target_modules": "all-linear"}}, "lora.layers_to_transform"),
        ({"lora": {"layers_pattern": "layers"}}, "lora.layers_pattern"),
        ({"lora": {"rank_pattern": {"k_proj": 2}}}, "lora.rank_pattern"),
        ({"lora": {"rank_pattern": {"(": 2}}}, "lora.rank_pattern"),
        ({"lora": {"alpha_pattern": {"q_proj": 2, ".*_proj": 4}}}, "lora.alpha_pattern"),
        ({"quantization_config": {"load_in_4bit": True}}, "lora"),
        ({"lora": {}, "quantization_config": {}}, "quantization_config"),
        ({"lora": {}, "quantization_config": {"load_in_8bit": True, "bnb_4bit_quant_type": "nf4"}}, "quantization_config.bnb_4bit_quant_type"),
        ({"lora": {}, "quantization_config": {"load_in_8bit": True, "llm_int8_skip_modules": ["head"]}}, "quantization_config.llm_int8_skip_modules"),
    ],
)  # fmt: skip
def test_a_setting_that_would_have_no_effect_is_refused(
    start: Start, section: Any, field: str
) -> None:
    with pytest.raises(InvalidSpec) as refused:
        start(SAMPLES, **section).new_state()
    assert refused.value.field == f"huggingface.{field}"


def test_a_job_is_not_continued_with_another_quantization(start: Start) -> None:
    first, second = (
        start(
            SAMPLES,
            lora={},
            quantization_config={"load_in_4bit": True, "bnb_4bit_quant_type": kind},
        ).spec
        for kind in ("fp4", "nf4")
    )
    with pytest.raises(InvalidSpec, match="bnb_4bit_quant_type must be as in the job of init_from"):
        check_same_base(second, first)
