from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest

from distroml.errors import InvalidSpec
from distroml.spec import Hyperparameters, JobSpec, parse_spec
from distroml.spec.frameworks.fine_tunes.model_checks import check_same_base


def parsed(args: Any = None, section: Any = None, **fields: Any) -> JobSpec:
    huggingface = {"model": "team/model", "args": args or {}, **(section or {})}
    document = {
        "framework": "huggingface",
        "dataset": "chats",
        "resources": {"workers": 2},
        "huggingface": huggingface,
    }
    return parse_spec(json.dumps(document | fields).encode())


def test_the_defaults_are_those_of_the_trainers() -> None:
    usual = Hyperparameters(batch_size=16, lr=2e-5, epochs=3, optimizer="adamw", clip_norm=1.0)
    assert parsed().hyperparameters == usual
    assert parsed(hyperparameters=msgspec.to_builtins(Hyperparameters())).hyperparameters == usual
    assert parsed(section={"task": "seq2seq"}).hyperparameters.lr == 5e-5


def test_arguments_set_the_fields_of_the_job() -> None:
    args = {
        "per_device_train_batch_size": 3,
        "gradient_accumulation_steps": 4,
        "max_grad_norm": 0,
        "max_steps": 7,
    }
    spec = parsed(args | {"bf16": True, "fp16": False, "save_steps": 9.0, "seed": 5})
    knobs = spec.hyperparameters
    assert (knobs.batch_size, knobs.accumulate, knobs.clip_norm) == (24, 4, None)
    assert (spec.steps, spec.precision, spec.checkpointing.every_n_steps, spec.seed) == (
        7,
        "bf16",
        9,
        5,
    )
    assert parse_spec(msgspec.json.encode(spec)) == spec


def test_a_field_that_is_written_counts_even_with_its_default_value() -> None:
    spec = parsed(hyperparameters={"lr": Hyperparameters().lr, "epochs": 1})
    assert (spec.hyperparameters.lr, spec.hyperparameters.epochs) == (Hyperparameters().lr, 1)
    assert parse_spec(msgspec.json.encode(spec)) == spec


@pytest.mark.parametrize(
    ("given", "field", "words"),
    [
        ({"args": {"learning_rate": 0.1}, "hyperparameters": {"lr": 0.001}}, "args.learning_rate", "hyperparameters.lr"),
        ({"args": {"per_device_train_batch_size": 4}, "hyperparameters": {"batch_size": 4}}, "args.per_device_train_batch_size", "batch_size 8"),
        ({"args": {"bf16": False}, "precision": "bf16"}, "args.bf16", "precision"),
        ({"args": {"bf16": True, "fp16": True}}, "args.fp16", "both"),
        ({"args": {"learning_rate": 0}}, "args.learning_rate", "> 0"),
        ({"args": {"max_steps": 0}}, "args.max_steps", ">= 1"),
        ({"args": {"num_train_epochs": 0}}, "args.num_train_epochs", ">= 1"),
        ({"args": {"learning_rat": 0.1}}, "args.learning_rat", "learning_rate"),
        ({"args": {"output_dir": "out"}}, "args.output_dir", "checkpoint export"),
        ({"args": {"packing": True}}, "args.packing", "prepare"),
        ({"args": {"optim": "galore_adamw_layerwise"}}, "args.optim", "Use galore_adamw"),
        ({"args": {"optim": "sgd", "optim_args": "nesterov"}}, "args.optim_args", "rank=64"),
        ({"args": {"optim_args": "rank=4"}}, "args.optim_args", "needs"),
        ({"args": {"optim": "sgd", "adam_beta1": 0.5}}, "args.adam_beta1", "no effect"),
        ({"args": {"lr_scheduler_type": "constant", "warmup_steps": 5}}, "args.warmup_steps", "constant_with_warmup"),
        ({"args": {"mlm_probability": 0.3}}, "args.mlm_probability", "masked_lm"),
        ({"args": {"eval_strategy": "no"}, "dataset_options": {"evaluate_on": "held"}}, "args.eval_strategy", "evaluate_on"),
        ({"args": {"eval_strategy": "steps"}, "dataset_options": {"evaluate_on": "held"}}, "args.eval_steps", "steps"),
        ({"section": {"lora": {"task_type": "CAUSAL_LM"}}}, "lora.task_type", "huggingface.task"),
        ({"section": {"task": "causal"}}, "task", "causal_lm"),
        ({"section": {"model": "./model"}}, "model", "absolute path"),
        ({"section": {"model": "/model", "revision": "v1"}}, "revision", "folder"),
        ({"section": {"dtype": "bfloat16"}, "precision": "bf16"}, "dtype", "LoRA"),
        ({"huggingface": None}, "model", "missing"),
    ],
)  # fmt: skip
def test_an_argument_is_refused_by_its_name(given: Any, field: str, words: str) -> None:
    with pytest.raises(InvalidSpec, match=words) as refused:
        parsed(**given)
    assert refused.value.field == f"huggingface.{field}"


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"framework": "pytorch"}, "huggingface"),
        ({"model": "team/model"}, "model"),
        ({"entrypoint": "own:Adapter"}, "entrypoint"),
        ({"dataset": "text"}, "dataset"),
        ({"dataset_options": {"classes": 3}}, "dataset_options.classes"),
        ({"args": {"eval_steps": 5}}, "dataset_options.evaluate_on"),
        ({"init_from": {"file": "/weights"}}, "init_from.file"),
        ({"distributed": {"strategy": "pipeline"}}, "distributed.strategy"),
        ({"distributed": {"strategy": "tensor"}, "section": {"lora": {}}}, "distributed.strategy"),
    ],
)
def test_a_field_that_the_job_would_ignore_is_refused(given: Any, field: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        parsed(**given)
    assert refused.value.field == field


@pytest.mark.parametrize(
    ("other", "field"),
    [({"model": "team/other"}, "model"), ({"revision": "v1"}, "model"), ({"lora": None}, "lora")],
)
def test_a_lora_continues_only_on_the_base_that_its_adapter_will_name(
    other: Any, field: str
) -> None:
    section = {"lora": {}, "revision": "v2"}
    check_same_base(parsed(section=section), parsed(section={"lora": {}}))
    with pytest.raises(InvalidSpec) as refused:
        check_same_base(parsed(section=section), parsed(section=section | other))
    assert refused.value.field == f"huggingface.{field}"
