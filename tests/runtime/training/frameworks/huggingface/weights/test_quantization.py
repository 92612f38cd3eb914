"""A LoRA on a quantized base, against Transformers with PEFT and bitsandbytes."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

from distroml.errors import InvalidRequest, InvalidSpec
from distroml.runtime.training.frameworks.huggingface.export import export
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import Start
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start
from tests.runtime.training.frameworks.huggingface.test_export import changed
from tests.runtime.training.frameworks.huggingface.test_recovery import ARGS, endless, kill, past
from tests.runtime.training.frameworks.huggingface.weights.test_frozen_base import change_one_weight
from tests.runtime.training.frameworks.huggingface.weights.test_multimodal import (
    LORA,
    assert_same_outputs,
    class_of,
)

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(900)]

FP4, INT8 = {"load_in_4bit": True}, {"load_in_8bit": True}
NF4 = FP4 | {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
ALL = {"target_modules": "all-linear"}
TEXTS = [{"text": text} for text in models.texts(4)]


def llama(folder: Path) -> Path:
    """Wide enough for the kernels of bitsandbytes, which compiles one for rows that are shorter than a block."""
    return models.llama(folder, hidden_size=64, intermediate_size=128, attention_bias=True)


def by_transformers(base: Path, settings: Any = None, kind: Any = None) -> Any:
    options = (
        {"quantization_config": transformers.BitsAndBytesConfig(**settings)} if settings else {}
    )
    model = (kind or class_of(base)).from_pretrained(base, dtype=torch.float32, **options)
    for module in model.modules():
        module.support_avx512bf16_for_cpu = False  # there it would evaluate in bfloat16
    return model


def stored(base: Path, settings: Any) -> Path:
    folder = shutil.copytree(base, base.parent / "stored")
    by_transformers(base, settings).save_pretrained(folder)
    return folder


def losses(model: Any, batch: Any) -> list[float]:
    """Return the losses of three training steps and of one evaluation."""
    optimizer, found = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1), []
    for is_training in (True, True, True, False):
        optimizer.zero_grad()
        loss = model.train(is_training)(
            input_ids=batch["input_ids"], labels=batch["input_ids"]
        ).loss
        loss.backward()
        optimizer.step()
        found.append(loss.item())
    return found


@pytest.mark.integration("nf4")
@pytest.mark.parametrize(
    ("make", "settings", "lora", "is_stored"),
    [
        pytest.param(llama, NF4, ALL, False, id="nf4"),
        pytest.param(llama, FP4 | {"llm_int8_skip_modules": ["lm_head", "up_proj"]}, {}, False, id="skipped"),
        pytest.param(llama, NF4 | {"bnb_4bit_compute_dtype": "bfloat16"}, ALL, False, id="bfloat16"),
        pytest.param(llama, INT8 | {"llm_int8_threshold": 2.0}, ALL, False, id="int8"),
        pytest.param(llama, NF4, {"use_dora": True}, False, id="dora"),
        pytest.param(models.gpt2, FP4, ALL, False, id="transposed"),
        pytest.param(llama, NF4 | {"bnb_4bit_quant_storage": "float32"}, ALL, True, id="stored-nf4"),
        pytest.param(llama, INT8, {}, True, id="stored-int8"),
    ],
)  # fmt: skip
def test_quantized_lora_trains_and_exports_as_with_transformers_and_peft(
    start: Start, tmp_path: Path, make: Any, settings: Any, lora: Any, is_stored: bool
) -> None:
    base = make(tmp_path / "base")
    if is_stored:
        base, settings = stored(base, settings), None
    adapter = start(TEXTS, base, lora=lora, quantization_config=settings)
    assert_same_outputs(changed(adapter, tmp_path, scale=0)[0], by_transformers(base, settings))
    ours, request = changed(adapter, tmp_path)

    export(request._replace(output=tmp_path / "merged", merge=True))
    if "bnb_4bit_compute_dtype" not in (settings or {}):
        assert_same_outputs(by_transformers(tmp_path / "merged"), ours.train())
    export(request)
    theirs = peft.PeftModel.from_pretrained(
        by_transformers(base, settings), request.output, is_trainable=True
    )
    batch = adapter.collate(TEXTS)
    assert losses(ours, batch) == pytest.approx(losses(theirs, batch), rel=1e-5)
    sizes = [
        sum(tensor.nbytes for tensor in model.state_dict().values()) for model in (ours, theirs)
    ]
    assert sizes[0] == pytest.approx(sizes[1], rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("model_type", ["qwen3_5", "gemma3"])
@pytest.mark.parametrize("is_stored", [False, True])
def test_a_multimodal_base(start: Start, tmp_path: Path, model_type: str, is_stored: bool) -> None:
    base = models.multimodal(tmp_path / "base", model_type)
    base, settings = (stored(base, NF4), None) if is_stored else (base, NF4)
    ours, request = changed(start(TEXTS, base, lora=LORA, quantization_config=settings), tmp_path)
    export(request)
    assert_same_outputs(
        peft.PeftModel.from_pretrained(by_transformers(base, settings), request.output), ours
    )
    export(request._replace(output=tmp_path / "merged", merge=True))
    assert_same_outputs(class_of(base).from_pretrained(tmp_path / "merged"), ours)


@pytest.mark.slow
def test_what_is_new_or_trained_whole_is_not_quantized(start: Start, tmp_path: Path) -> None:
    base, samples = llama(tmp_path / "base"), [{"text": "cat", "label": label} for label in (0, 1)]
    section = {"task": "classification", "lora": {"modules_to_save": ["up_proj"]}}
    ours, request = changed(start(samples, base, quantization_config=NF4, **section), tmp_path)
    export(request)
    settings = json.loads((request.output / "base" / "quantization_config.json").read_text())
    theirs = by_transformers(base, settings, transformers.AutoModelForSequenceClassification)
    assert_same_outputs(peft.PeftModel.from_pretrained(theirs, request.output), ours)


def test_an_adapter_is_not_exported_for_other_weights(start: Start, tmp_path: Path) -> None:
    base = llama(tmp_path / "base")
    _, request = changed(start(TEXTS, base, lora={}, quantization_config=NF4), tmp_path)
    change_one_weight(base)
    with pytest.raises(InvalidRequest, match=r"layers\.1\.self_attn\.q_proj\.weight"):
        export(request)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("section", "field"),
    [
        ({}, "lora"),
        ({"lora": {"modules_to_save": ["up_proj"]}}, "lora.modules_to_save"),
        ({"lora": {}, "quantization_config": FP4}, "quantization_config.bnb_4bit_quant_type"),
        ({"lora": {}, "config": {"quantization_config": {"quant_method": "gptq"}}}, "model"),
    ],
)
def test_what_a_stored_base_does_not_allow_is_refused(
    start: Start, tmp_path: Path, section: Any, field: str
) -> None:
    base = stored(llama(tmp_path / "base"), NF4)
    with pytest.raises(InvalidSpec) as refused:
        start(TEXTS, base, **section).new_state()
    assert refused.value.field == f"huggingface.{field}"


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "settings"), [("data_parallel", INT8), ("fsdp", NF4)])
def test_on_workers_kills_do_not_change_the_result(
    node: Node, tmp_path: Path, strategy: str, settings: Any
) -> None:
    dataset, base = node.dataset(models.chats(30)), llama(tmp_path / "base")
    section = {
        "model": base,
        "lora": ALL | {"lora_dropout": 0.1},
        "quantization_config": settings,
        "args": ARGS,
    }
    job_id = endless(node, dataset, section, distributed={"strategy": strategy})
    job = past(node, job_id, 0)
    for count in (1, 2):  # the state comes from the survivor, and then from a checkpoint
        kill(job["workers"][:count])
        job = past(node, job_id, node.client.job(job_id)["step"], job["generation"])
    node.client.stop(job_id)
    disturbed = node.end_of(job_id, "STOPPED")
    calm = node.train(dataset, section, steps=disturbed["step"], distributed={"strategy": strategy})
    assert disturbed["result"]["state_digest"] == calm["result"]["state_digest"]
    theirs = peft.PeftModel.from_pretrained(
        by_transformers(base, settings).dequantize(), node.export(disturbed)
    )
    assert_same_outputs(by_transformers(node.export(disturbed, "--merge")), theirs)


@pytest.mark.slow
def test_on_workers_each_strategy_trains_the_lora_and_keeps_the_base(
    node: Node, tmp_path: Path
) -> None:
    dataset, base = node.dataset(models.chats(30)), llama(tmp_path / "base")
    args = ARGS | {"max_grad_norm": 0, "max_steps": 4, "bf16": True}
    section = {"model": base, "lora": {}, "quantization_config": NF4, "args": args}
    expected = None
    for strategy in ("data_parallel", "zero", "fsdp", "local_sgd", "diloco", "parameter_server"):
        job = node.train(dataset, section, distributed={"strategy": strategy})
        merged = load_file(node.export(job, "--merge") / "model.safetensors")
        expected = expected or merged
        differing = {
            name.split(".")[-2] for name in merged if not merged[name].equal(expected[name])
        }
        is_synchronous = strategy in ("data_parallel", "zero", "fsdp")
        assert differing == (set() if is_synchronous else {"q_proj", "v_proj"}), strategy


@pytest.mark.slow
def test_on_workers_a_job_on_a_stored_base_is_continued(node: Node, tmp_path: Path) -> None:
    dataset, base = node.dataset(models.chats(8)), stored(llama(tmp_path / "base"), NF4)
    args = ARGS | {"activation_checkpointing": True, "bf16": True}
    section = {"model": base, "lora": {"use_dora": True}, "dtype": "bfloat16", "args": args}
    fields = {"distributed": {"strategy": "fsdp"}, "dataset_options": {"evaluate_on": dataset}}
    first = node.train(dataset, section, steps=3, **fields)
    for weights_only, steps in ((False, 6), (True, 3)):
        origin = {"job": first["job_id"], "weights_only": weights_only}
        later = node.train(dataset, section, steps=steps, init_from=origin, **fields)
        assert later["result"]["metrics"]["eval_loss"] < first["result"]["metrics"]["eval_loss"]
