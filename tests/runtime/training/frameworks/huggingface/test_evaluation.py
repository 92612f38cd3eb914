"""Schedules, held-out shares and best checkpoints on real workers, against Trainer and after kills."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from transformers import AutoModelForCausalLM

from distroml.client import Json
from distroml.runtime.datasets.reading.holdout import spread_ids
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node
from tests.runtime.training.frameworks.huggingface.test_recovery import kill, until

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(900)]


def noise(count: int) -> list[Json]:
    """Return samples on which a model first learns which tokens occur, and then overfits."""
    draw = random.Random(0)
    rows = [draw.choices(range(10, 18), k=12) for _ in range(count)]
    return [{"input_ids": ids, "labels": ids} for ids in rows]


def series(node: Node, job: Json, name: str) -> dict[int, float]:
    (found,) = (s for s in node.client.metrics(job["job_id"])["series"] if s["name"] == name)
    return dict(zip(found["steps"], found["values"], strict=True))


def saved(node: Node, job: Json) -> dict[int, float | None]:
    rows = node.client.checkpoints(job["job_id"])["checkpoints"]
    return {row["step"]: row["metric"] for row in rows}


def by_trainer(folder: Path, rows: list[Json], held: int, args: Json, *callbacks: Any) -> Any:
    if transformers.__version__.startswith("5.") and "warmup_ratio" in args:
        args = {name.replace("warmup_ratio", "warmup_steps"): value for name, value in args.items()}
    ids = spread_ids(held, len(rows))
    trainer = transformers.Trainer(
        AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32),
        transformers.TrainingArguments(
            str(folder / "out"),
            use_cpu=True,
            disable_tqdm=True,
            logging_steps=1,
            report_to=[],
            **args,
        ),
        train_dataset=list(np.delete(rows, ids)),
        eval_dataset=[rows[at] for at in ids],
        callbacks=list(callbacks),
    )
    trainer.train()
    return trainer


def logged(trainer: Any, name: str) -> dict[int, float]:
    return {line["step"]: line[name] for line in trainer.state.log_history if name in line}


def test_the_export_is_the_model_that_trainer_loads_after_stopping_early(
    node: Node, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A batch is all that is trained on, so the order of samples does not matter."""
    folder, rows = models.llama(tmp_path), noise(12)
    args = {
        "max_steps": 100, "learning_rate": 0.02, "adam_epsilon": 1e-4, "eval_strategy": "steps", "eval_steps": 3,
        "save_total_limit": 1, "load_best_model_at_end": True,
    }  # fmt: skip
    own = {"per_device_train_batch_size": 4, "val_set_size": 0.3, "save_steps": 7}
    job = node.train(
        node.dataset(rows), {"model": folder, "args": args | own}, early_stopping={"patience": 3}
    )
    trainer = by_trainer(
        folder, rows, 4, args | {"save_steps": 3}, transformers.EarlyStoppingCallback(3)
    )
    best, last = trainer.state.best_global_step, trainer.state.global_step
    assert 3 < best < last < 100
    assert series(node, job, "eval_loss") == pytest.approx(logged(trainer, "eval_loss"), rel=1e-4)
    assert list(saved(node, job)) == [best, last]
    exported = AutoModelForCausalLM.from_pretrained(node.export(job))
    assert f"step {best} has the lowest eval_loss" in capsys.readouterr().err
    torch.testing.assert_close(exported.state_dict(), trainer.model.state_dict(), atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    "args",
    [
        {"num_train_epochs": 2.3, "save_strategy": "epoch", "eval_strategy": "epoch"},
        {"num_train_epochs": 1.9, "save_steps": 0.22, "eval_steps": 0.15, "eval_strategy": "steps"},
    ],
    ids=["epochs", "shares"],
)
def test_steps_rates_evaluations_and_saves_are_those_of_trainer(
    node: Node, tmp_path: Path, args: Json
) -> None:
    folder, rows = models.llama(tmp_path), noise(40)
    args = args | {"learning_rate": 0.01, "warmup_ratio": 0.2, "gradient_accumulation_steps": 2}
    own = {"per_device_train_batch_size": 2, "val_set_size": 5}
    job = node.train(node.dataset(rows), {"model": folder, "args": args | own})
    trainer = by_trainer(folder, rows, 5, args | {"per_device_train_batch_size": 4})
    assert series(node, job, "lr") == pytest.approx(logged(trainer, "learning_rate"))
    assert series(node, job, "eval_loss").keys() == logged(trainer, "eval_loss").keys()
    theirs = {path.name for path in (folder / "out").glob("checkpoint-*")}
    assert {f"checkpoint-{step}" for step in saved(node, job)} == theirs


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "local_sgd", "parameter_server"])
def test_kills_lose_no_checkpoint_that_was_the_best(
    node: Node, tmp_path: Path, strategy: str
) -> None:
    """Nearly all of this job's time goes to saves, so that is where the kills land."""
    args = {
        "per_device_train_batch_size": 2, "num_train_epochs": 7.5, "learning_rate": 0.002, "val_set_size": 0.2,
        "evals_per_epoch": 4, "save_strategy": "best", "save_total_limit": 100,
    }  # fmt: skip
    dataset, section = node.dataset(noise(40)), {"model": models.llama(tmp_path), "args": args}
    rounds = {"sync_every_n_steps": 2, "copy_every_n_syncs": 4} if strategy == "local_sgd" else {}
    distributed = {"strategy": strategy, **rounds}
    calm = node.train(dataset, section, distributed=distributed)
    job_id, step = node.submit(dataset, section, distributed=distributed), 0
    for generation, victims in enumerate((slice(1), slice(2))):
        job = until(
            node,
            job_id,
            lambda job, s=step, g=generation: (
                job["step"] > s + 6
                and job["generation"] > g
                and job["status"] in ("RUNNING", "CHECKPOINTING")
            ),
        )
        kill(job["workers"][victims])
        step = job["step"]
    job = node.end_of(job_id)
    losses = series(node, calm, "eval_loss")
    records = {
        at: loss
        for at, loss in losses.items()
        if all(loss < losses[before] for before in range(2, at, 2))
    }
    assert job["generation"] > 2
    assert saved(node, job) == saved(node, calm) == records | {60: losses[60]}
    assert job["result"]["state_digest"] == calm["result"]["state_digest"]


def test_a_continued_job_holds_out_the_same_samples_and_has_its_own_best(
    node: Node, tmp_path: Path
) -> None:
    """Its learning rate is too small to change the weights, so the same samples give the same loss."""
    dataset, folder = node.dataset(noise(40)), models.llama(tmp_path)
    args = {
        "learning_rate": 1e-30,
        "val_set_size": 9,
        "eval_steps": 2,
        "load_best_model_at_end": True,
    }
    first = node.train(dataset, {"model": folder, "args": args}, steps=4)
    second = node.train(
        dataset,
        {"model": folder, "args": args},
        steps=8,
        seed=3,
        resources={"workers": 1},
        hyperparameters={"batch_size": 16},
        init_from={"job": first["job_id"]},
    )
    assert saved(node, second) == dict.fromkeys((6, 8), saved(node, first)[2])
    assert node.client.checkpoints(second["job_id"])["best_step"] == 6


def test_a_classifier_is_ranked_by_accuracy_unless_its_labels_make_it_a_regression(
    node: Node, tmp_path: Path
) -> None:
    args = {
        "learning_rate": 0.02,
        "val_set_size": 0.25,
        "metric_for_best_model": "accuracy",
        "eval_steps": 1,
        "max_steps": 12,
    }
    section = {"model": models.bert(tmp_path), "task": "classification", "args": args}
    by_class = [{"text": text, "label": text} for text in ("a cat", "the mat") for _ in range(8)]
    job = node.train(node.dataset(by_class), section)
    accuracy = series(node, job, "accuracy")
    assert min(accuracy.values()) < max(accuracy.values())
    assert node.client.checkpoints(job["job_id"])["best_step"] == max(accuracy, key=accuracy.get)
    fractions = node.dataset([row | {"label": 0.5} for row in by_class])
    assert (
        "metric_for_best_model" in node.end_of(node.submit(fractions, section), "FAILED")["reason"]
    )
