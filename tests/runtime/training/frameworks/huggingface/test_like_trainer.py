"""Each task on real workers, against Trainer or SFTTrainer with the same arguments.

A batch is the whole dataset, so the order of samples does not matter. A job computes it in four parts with different numbers of
tokens, and Trainer in one. The first step has a learning rate of 0, so its checkpoint shows how a job has initialized what is new.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import datasets
import peft
import pytest
import torch
import transformers
import trl
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForMaskedLM,
    AutoModelForSeq2SeqLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
)

from distroml.runtime.training.state.values.seeding import seed_all
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:.*tie_word_embeddings"),
]

SAMPLES = 8
ARGS = {
    "num_train_epochs": 5, "learning_rate": 0.01, "warmup_steps": 0.3, "weight_decay": 0.5, "max_grad_norm": 0.5,
    "adam_epsilon": 1e-4,  # with less, Adam makes whole steps of the rounding errors of gradients that should be 0
}  # fmt: skip
IN_PARTS = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "save_steps": 1}


def trained(
    node: Node,
    samples: list[Any],
    section: dict[str, Any],
    strategy: str = "data_parallel",
    **options: str,
) -> Any:
    name = node.dataset(samples)
    section = section | {"args": ARGS | IN_PARTS | section.get("args", {})}
    return node.train(
        name,
        section,
        distributed={"strategy": strategy},
        dataset_options={"evaluate_on": name, **options},
    )


def arguments(kind: Any, tmp_path: Path, **more: Any) -> Any:
    if transformers.__version__.startswith("4."):  # it has other names for these
        more |= {"warmup_steps": 0, "warmup_ratio": ARGS["warmup_steps"]}
        more["gradient_checkpointing"] = more.pop("activation_checkpointing", False)
    return kind(
        str(tmp_path / "trainer"), per_device_train_batch_size=SAMPLES, use_cpu=True, bf16=False, save_strategy="no",
        disable_tqdm=True, **(ARGS | more),
    )  # fmt: skip


def by_trainer(model: Any, rows: list[Any], collator: Any, tmp_path: Path) -> Any:
    trainer = transformers.Trainer(
        model, arguments(transformers.TrainingArguments, tmp_path), collator, rows, rows
    )
    trainer.train()
    return trainer


def assert_same(ours: torch.nn.Module, theirs: torch.nn.Module, tolerance: float = 2e-5) -> None:
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), atol=tolerance, rtol=0)


def assert_same_loss(job: Any, trainer: Any) -> None:
    assert job["result"]["metrics"]["eval_loss"] == pytest.approx(
        trainer.evaluate()["eval_loss"], rel=1e-4
    )


TEXTS = models.texts(SAMPLES)
PAIRS = [
    {"prompt": f"{one}:", "completion": other}
    for one, other in zip(TEXTS, reversed(TEXTS), strict=True)
]


@pytest.mark.parametrize(
    ("samples", "args", "strategy"),
    [
        (
            models.chats(SAMPLES),
            {"assistant_only_loss": True, "lr_scheduler_type": "cosine"},
            "fsdp",
        ),
        (
            [{"text": one} for one in TEXTS],
            {"max_length": 20, "activation_checkpointing": True},
            "tensor",
        ),
        (PAIRS, {"optim": "sgd", "adam_epsilon": 1e-8}, "zero"),
    ],
    ids=["chats", "texts", "completions"],
)
def test_a_causal_model_learns_as_in_sft_trainer(
    node: Node, tmp_path: Path, samples: Any, args: Any, strategy: str
) -> None:
    folder = models.llama(tmp_path / "model")
    job = trained(node, samples, {"model": folder, "args": args}, strategy)
    data = datasets.Dataset.from_list(samples)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    trainer = trl.SFTTrainer(
        model, arguments(trl.SFTConfig, tmp_path, **args), train_dataset=data, eval_dataset=data
    )
    trainer.train()
    shutil.rmtree(folder)

    exported = node.export(job)
    ours = AutoModelForCausalLM.from_pretrained(exported)
    assert_same(ours, model)
    assert_same_loss(job, trainer)
    assert ours.lm_head.weight is ours.model.embed_tokens.weight
    assert ours.config.use_cache
    assert ours.generation_config.max_new_tokens == 7
    assert (
        AutoTokenizer.from_pretrained(exported).chat_template
        == trainer.processing_class.chat_template
    )


def test_a_lora_on_tied_weights_is_exported_as_an_adapter_or_merged(
    node: Node, tmp_path: Path
) -> None:
    folder, samples = models.llama(tmp_path / "model"), models.chats(SAMPLES)
    lora = {"r": 2, "lora_alpha": 6, "target_modules": ["q_proj", "down_proj", "lm_head"]}
    job = trained(node, samples, {"model": folder, "lora": lora}, "fsdp")

    def with_adapter(path: Path, **options: Any) -> Any:
        return peft.PeftModel.from_pretrained(
            AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32), path, **options
        )

    model, data = (
        with_adapter(node.export(job, "--step", 1), is_trainable=True),
        datasets.Dataset.from_list(samples),
    )
    tokenizer = AutoTokenizer.from_pretrained(folder)
    transformers.Trainer(
        model,
        arguments(transformers.TrainingArguments, tmp_path),
        transformers.DataCollatorForSeq2Seq(
            AutoTokenizer.from_pretrained(folder, pad_token="</s>")
        ),
        [
            {"input_ids": ids, "labels": ids}
            for ids in tokenizer.apply_chat_template(data["messages"][:], return_dict=True)[
                "input_ids"
            ]
        ],
    ).train()
    adapter = node.export(job)
    assert_same(with_adapter(adapter), model)
    tokens = torch.arange(20)[None]
    for path in (adapter, node.export(job, "--merge")):
        loaded = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
        torch.testing.assert_close(loaded(tokens).logits, model(tokens).logits, atol=1e-4, rtol=0)
    assert (
        AutoModelForCausalLM.from_pretrained(
            node.export(job, "--merge", "--dtype", "bfloat16"), dtype="auto"
        ).dtype
        == torch.bfloat16
    )


def test_a_masked_model_learns_as_in_trainer_with_masks_of_each_step_and_shard(
    node: Node, tmp_path: Path
) -> None:
    folder, text = models.bert(tmp_path / "model"), "the cat sat on a mat"
    job = trained(
        node,
        [{"text": text}] * SAMPLES,
        {"model": folder, "task": "masked_lm", "args": {"mlm_probability": 0.3}},
    )
    tokenizer = AutoTokenizer.from_pretrained(folder)
    masking = transformers.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.3)
    steps = iter(range(ARGS["num_train_epochs"]))

    def collate(rows: list[Any]) -> Any:
        step, parts = next(steps), []
        for shard in range(2):
            seed_all(0, "samples", step, shard)
            parts += [masking(rows[:2]), masking(rows[:2])]
        return {name: torch.cat([part[name] for part in parts]) for name in parts[0]}

    model = AutoModelForMaskedLM.from_pretrained(folder)
    by_trainer(model, [tokenizer(text)] * SAMPLES, collate, tmp_path)
    assert_same(AutoModelForMaskedLM.from_pretrained(node.export(job)), model)


def test_a_sequence_to_sequence_model_learns_as_in_trainer(node: Node, tmp_path: Path) -> None:
    folder = models.flan(tmp_path / "model")
    args = {"source_prefix": "say: ", "max_target_length": 12}
    job = trained(node, PAIRS, {"model": folder, "task": "seq2seq", "args": args}, "fsdp")
    tokenizer, model = (
        AutoTokenizer.from_pretrained(folder),
        AutoModelForSeq2SeqLM.from_pretrained(folder),
    )
    rows = [
        {
            **tokenizer(f"say: {one['prompt']}"),
            "labels": tokenizer(one["completion"], truncation=True, max_length=12)["input_ids"],
        }
        for one in PAIRS
    ]
    trainer = by_trainer(
        model, rows, transformers.DataCollatorForSeq2Seq(tokenizer, model), tmp_path
    )
    ours = AutoModelForSeq2SeqLM.from_pretrained(node.export(job))
    assert_same(ours, model)
    assert_same_loss(job, trainer)
    assert not torch.equal(ours.lm_head.weight, ours.shared.weight)
    tokens = torch.arange(3, 9)[None]
    torch.testing.assert_close(
        ours(tokens, labels=tokens).logits, model(tokens, labels=tokens).logits, atol=1e-3, rtol=0
    )


def test_a_classifier_keeps_the_order_of_the_classes_that_it_knows(
    node: Node, tmp_path: Path
) -> None:
    classes = ("yes", "maybe", "no")
    folder = models.bert(tmp_path / "model", classes)
    samples = [one | {"verdict": classes[at % 3]} for at, one in enumerate(PAIRS)]
    job = trained(
        node,
        samples,
        {"model": folder, "task": "classification"},
        inputs="prompt,completion",
        targets="verdict",
    )
    tokenizer, model = (
        AutoTokenizer.from_pretrained(folder),
        AutoModelForSequenceClassification.from_pretrained(folder),
    )
    rows = [
        {
            **tokenizer(one["prompt"], one["completion"], truncation=True, max_length=64),
            "label": at % 3,
        }
        for at, one in enumerate(samples)
    ]
    trainer = by_trainer(model, rows, transformers.DataCollatorWithPadding(tokenizer), tmp_path)
    ours = AutoModelForSequenceClassification.from_pretrained(node.export(job))
    assert_same(ours, model)
    assert_same_loss(job, trainer)
    assert ours.config.id2label == dict(enumerate(classes))
    predicted = trainer.predict(rows)
    assert (
        job["result"]["metrics"]["accuracy"]
        == (predicted.predictions.argmax(-1) == predicted.label_ids).mean()
    )


def test_an_adapter_has_all_that_is_new_in_a_regression(node: Node, tmp_path: Path) -> None:
    """The pretrained model lacks the pooler too, which PEFT would leave random and unsaved."""
    folder = models.bert(tmp_path / "model")
    samples = [{"text": text, "label": at / 4} for at, text in enumerate(TEXTS)]
    job = trained(
        node, samples, {"model": folder, "task": "classification", "lora": {"r": 2}}, "fsdp"
    )

    def loaded(path: Path) -> Any:
        base = AutoModelForSequenceClassification.from_pretrained(
            folder, config=AutoConfig.from_pretrained(path / "base")
        )
        return peft.PeftModel.from_pretrained(base, path, is_trainable=True)

    tokenizer, model = AutoTokenizer.from_pretrained(folder), loaded(node.export(job, "--step", 1))
    rows = [{**tokenizer(one["text"]), "labels": one["label"]} for one in samples]
    collator = transformers.DataCollatorWithPadding(tokenizer)
    assert_same_loss(job, by_trainer(model, rows, collator, tmp_path))
    merged = node.export(job, "--merge")
    assert json.loads((merged / "config.json").read_text())["problem_type"] == "regression"
    for ours in (
        loaded(node.export(job)),
        AutoModelForSequenceClassification.from_pretrained(merged),
    ):
        torch.testing.assert_close(
            ours.eval()(**collator(rows)).logits, model(**collator(rows)).logits, atol=1e-4, rtol=0
        )
