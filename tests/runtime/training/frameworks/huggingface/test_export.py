"""Exports of models whose weights are tied in several ways give the outputs of the model that was trained; without workers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from safetensors.torch import save_file

from distroml.errors import InvalidRequest, InvalidSpec
from distroml.runtime.training.frameworks.huggingface import model as models
from distroml.runtime.training.frameworks.huggingface.export import export
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.spec.frameworks.exports import Export
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import Start
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")]

SAMPLES = [{"text": "the cat sat on a mat", "summary": "cat"}]


def changed(adapter: Any, tmp_path: Path, scale: float = 0.1) -> tuple[Any, Export]:
    state = adapter.new_state()
    first_weights_of(adapter).load(state, adapter.spec.init_from.file)
    for parameter in state.model.parameters():
        if parameter.is_floating_point():
            parameter.data += torch.randn_like(parameter) * scale * parameter.requires_grad
    blob = adapter.serialize_state(state)
    save_file(
        {name.removeprefix("model."): one.clone() for name, one in blob.tensors.items()},
        tmp_path / "weights",
        {"values": json.dumps(blob.values)},
    )
    return state.model.eval(), Export(adapter.spec, tmp_path / "weights", tmp_path / "output")


@pytest.mark.parametrize(
    ("model", "task", "lora", "kind"),
    [
        ("flan", "seq2seq", {"target_modules": ["q", "lm_head"]}, "AutoModelForSeq2SeqLM"),
        ("mixtral", "causal_lm", {"target_modules": "all-linear"}, "AutoModelForCausalLM"),
        (
            "marian",
            "seq2seq",
            {"target_modules": ["q_proj", "embed_tokens"]},
            "AutoModelForSeq2SeqLM",
        ),
        ("bart", "seq2seq", {"target_modules": ["q_proj", "shared"]}, "AutoModelForSeq2SeqLM"),
        ("bart", "seq2seq", {"target_modules": ["embed_tokens"]}, "AutoModelForSeq2SeqLM"),
        ("bart", "seq2seq", {"modules_to_save": ["lm_head"]}, "AutoModelForSeq2SeqLM"),
        ("llama", "causal_lm", {"modules_to_save": ["embed_tokens"]}, "AutoModelForCausalLM"),
        ("bert", "masked_lm", {"modules_to_save": ["decoder"]}, "AutoModelForMaskedLM"),
        ("judge", "masked_lm", {}, "AutoModelForMaskedLM"),
        (
            "llama",
            "causal_lm",
            {"modules_to_save": ["lm_head"], "use_dora": True},
            "AutoModelForCausalLM",
        ),
    ],
)
def test_a_merged_model_computes_what_the_trained_one_does(
    start: Start, tmp_path: Path, model: str, task: str, lora: Any, kind: str
) -> None:
    adapter = start(SAMPLES, model, task=task, lora=lora)
    trained, request = changed(adapter, tmp_path)
    if transformers.__version__.startswith("4.") and model in ("bart", "bert"):
        with pytest.raises(InvalidRequest, match="would tie the two as it loads"):
            export(request._replace(merge=True))
        return
    export(request._replace(merge=True))
    loaded, batch = (
        getattr(transformers, kind).from_pretrained(request.output),
        adapter.collate(SAMPLES),
    )
    torch.testing.assert_close(loaded(**batch).logits, trained(**batch).logits, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("model", "saved"), [("bart", "shared"), ("flan", "embed_tokens"), ("marian", "decoder")]
)
def test_an_embedding_that_encoder_and_decoder_share_is_not_trained_whole(
    start: Start, model: str, saved: str
) -> None:
    lora = {"target_modules": ["lm_head"], "modules_to_save": [saved]}
    with pytest.raises(InvalidSpec, match="embed_tokens in target_modules") as refused:
        start(SAMPLES, model, task="seq2seq", lora=lora).new_state()
    assert refused.value.field == "huggingface.lora.modules_to_save"


def test_a_stored_checkpoint_with_a_copy_of_shared_is_merged_as_it_computes(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as formerly:
        formerly.setattr(models, "_refuse_shared_embedding", lambda *_: None)
        adapter = start(SAMPLES, "bart", task="seq2seq", lora={"modules_to_save": ["shared"]})
        trained, request = changed(adapter, tmp_path)
    export(request._replace(merge=True))
    loaded = transformers.AutoModelForSeq2SeqLM.from_pretrained(request.output)
    batch = adapter.collate(SAMPLES)
    torch.testing.assert_close(loaded(**batch).logits, trained(**batch).logits, atol=1e-4, rtol=0)


def test_a_frozen_base_of_bfloat16_is_exported_as_that(start: Start, tmp_path: Path) -> None:
    adapter = start(SAMPLES, lora={}, dtype="bfloat16", args={"bf16": True})
    trained, request = changed(adapter, tmp_path)
    assert {one.dtype for one in trained.parameters() if one.requires_grad} == {torch.float32}
    export(request._replace(merge=True))
    loaded, batch = (
        transformers.AutoModelForCausalLM.from_pretrained(request.output, dtype="auto"),
        adapter.collate(SAMPLES),
    )
    assert loaded.dtype == torch.bfloat16
    torch.testing.assert_close(loaded(**batch).logits, trained(**batch).logits, atol=0.05, rtol=0)


@pytest.mark.parametrize(("option", "value"), [("dtype", "float16"), ("merge", True)])
def test_an_option_that_does_not_fit_the_weights_is_refused(
    start: Start, tmp_path: Path, option: str, value: Any
) -> None:
    _, request = changed(start(SAMPLES), tmp_path, scale=1e6)
    with pytest.raises(InvalidRequest) as refused:
        export(request._replace(**{option: value}))
    assert refused.value.field == f"--{option}"
