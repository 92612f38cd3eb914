"""A fine-tune of a multimodal model is exported for the class that its base names; without workers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
from huggingface_hub import constants
from safetensors.torch import load_file, save_file

from distroml.runtime.training.frameworks.huggingface.export import export
from distroml.runtime.training.state import arithmetic_flags
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import Start
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start
from tests.runtime.training.frameworks.huggingface.test_export import SAMPLES, changed

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.filterwarnings("ignore:.*(tie_word_embeddings|unexpected adapter keys)"),
    pytest.mark.filterwarnings("error:.*missing adapter keys"),
]

TRAINED_ALONE = ("qwen3_5", "qwen3_5_moe", "llama4", "mllama")
TRAINED_WHOLE = (
    "gemma3",
    "mistral3",
    "llava",
    "qwen2_vl",
    "qwen2_5_vl",
    "qwen3_vl",
    "qwen3_vl_moe",
)
LORA = {"target_modules": ["q_proj", "v_proj"]}
TOKENS = torch.arange(10, 30)[None]


def assert_same_outputs(loaded: Any, trained: Any) -> None:
    logits = [model(input_ids=TOKENS, use_cache=False).logits for model in (loaded, trained)]
    torch.testing.assert_close(*logits, atol=2e-4, rtol=1e-4)


def class_of(folder: Path) -> Any:
    return getattr(
        transformers, json.loads((folder / "config.json").read_text())["architectures"][0]
    )


def assert_exports_work(trained: Any, request: Any, base: Path, *kinds: Any) -> None:
    has_lora = request.spec.huggingface.lora is not None
    export(request._replace(merge=has_lora))
    assert class_of(request.output) is class_of(base)
    if has_lora:
        export(request._replace(output=base.parent / "adapter"))
    for kind in (class_of(base), *kinds):
        assert_same_outputs(kind.from_pretrained(request.output), trained)
        if has_lora:
            tuned = peft.PeftModel.from_pretrained(
                kind.from_pretrained(base), base.parent / "adapter"
            )
            assert_same_outputs(tuned, trained)


@pytest.mark.integration("llama4-lora")
@pytest.mark.parametrize("lora", [None, LORA], ids=["full", "lora"])
@pytest.mark.parametrize("model_type", [*TRAINED_ALONE, *TRAINED_WHOLE])
def test_exports_compute_what_was_trained(
    start: Start, tmp_path: Path, model_type: str, lora: Any
) -> None:
    base = models.multimodal(tmp_path / "base", model_type)
    adapter = start(SAMPLES, base, lora=lora)
    trained, request = changed(adapter, tmp_path)
    is_alone = model_type in TRAINED_ALONE
    assert_exports_work(trained, request, base, *[transformers.AutoModelForCausalLM] * is_alone)
    before, after = (load_file(folder / "model.safetensors") for folder in (base, request.output))
    assert before.keys() == after.keys()
    if is_alone:
        assert {before[name].equal(after[name]) for name in before if "vis" in name} == {True}

    batch = adapter.collate(SAMPLES)
    adapter.loss(adapter.forward(trained.train(), batch), batch).backward()
    early, whole = (
        trained(input_ids=ids, use_cache=False).logits for ids in (TOKENS[:, :5], TOKENS)
    )
    torch.testing.assert_close(early, whole[:, :5], atol=2e-4, rtol=1e-4)  # it does not see ahead


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model_type", "lora"),
    [
        ("qwen3_5", None),
        ("qwen3_5", {"target_modules": "all-linear", "use_dora": True}),
        ("qwen3_5", {"target_modules": r"model\.layers\.1\..*_proj", "rank_pattern": {"^model.layers.1.mlp.up_proj": 2}}),
        ("qwen3_5", {"target_modules": ["up_proj"], "layers_to_transform": 1, "modules_to_save": ["norm", "lm_head"]}),
        ("qwen3_5", {"target_modules": ["up_proj", "embed_tokens"], "exclude_modules": ["model.layers.0.mlp.up_proj"]}),
        ("qwen3_5_moe", {"target_modules": "all-linear"}),
        ("qwen3_5_moe", {"target_modules": [], "target_parameters": ["experts.down_proj", "experts.gate_up_proj"]}),
        ("gemma3", LORA | {"modules_to_save": ["lm_head"]}),
    ],
)  # fmt: skip
def test_ties_and_each_way_to_select_modules_carry_over(
    start: Start, tmp_path: Path, model_type: str, lora: Any
) -> None:
    base = models.multimodal(tmp_path / "base", model_type, is_tied=True)
    trained, request = changed(start(SAMPLES, base, lora=lora), tmp_path)
    assert_exports_work(trained, request, base, transformers.AutoModelForCausalLM)


@pytest.mark.slow
def test_a_checkpoint_of_d87c5ace_gets_the_rest_from_its_base(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = models.multimodal(tmp_path / "base", "qwen3_5")
    (base / "preprocessor_config.json").write_text("{}")
    weights = {
        name: tensor.clone() for name, tensor in load_file(base / "model.safetensors").items()
    }
    save_file(
        weights | {"mtp.fc.weight": torch.eye(2)}, base / "model.safetensors", {"format": "pt"}
    )
    monkeypatch.setattr(arithmetic_flags, "keeps_base_files", lambda: False)
    trained, request = changed(start(SAMPLES, base, lora=LORA), tmp_path)
    assert_exports_work(trained, request, base)
    assert (request.output / "preprocessor_config.json").exists()
    assert load_file(request.output / "model.safetensors")["mtp.fc.weight"].equal(torch.eye(2))


@pytest.mark.slow
def test_without_its_base_an_adapter_is_complete_and_a_model_is_the_language_model(
    start: Start, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = models.multimodal(tmp_path / "base", "qwen3_5")
    trained, request = changed(start(SAMPLES, base, lora=LORA), tmp_path)
    moved = base.rename(tmp_path / "moved")
    export(request._replace(output=tmp_path / "adapter"))
    config = transformers.AutoConfig.from_pretrained(tmp_path / "adapter" / "base")
    whole = class_of(moved).from_pretrained(moved, config=config)
    assert_same_outputs(peft.PeftModel.from_pretrained(whole, tmp_path / "adapter"), trained)
    assert "only for the language model" not in capsys.readouterr().err
    export(request._replace(merge=True))
    assert "only for the language model" in capsys.readouterr().err
    assert_same_outputs(class_of(request.output).from_pretrained(request.output), trained)


@pytest.mark.slow
def test_the_rest_is_that_of_the_commit_that_the_job_began_with(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    repository, commit = tmp_path / "models--team--tiny", "ab" * 20
    base = models.multimodal(repository / "snapshots" / commit, "llama4")
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)
    trained, request = changed(start(SAMPLES, "team/tiny"), tmp_path)
    (repository / "refs" / "main").write_text("cd" * 20)
    assert_exports_work(trained, request, base)
