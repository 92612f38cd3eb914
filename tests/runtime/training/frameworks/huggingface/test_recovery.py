"""Fine-tunes that lose workers, and whose pretrained model changes meanwhile.

``KILLS=100`` makes so many kills in each job. ``REAL_MODEL=1`` runs the example with the model that it names, from the hub.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer

from distroml.client import Json
from tests.runtime.datasets.tasks.chat_models import PLAIN, said, write_lines
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import WAIT_S, Node
from tests.runtime.training.health.holders.runs import Flip
from tests.runtime.training.strategies.harness import BUILTIN
from tests.warm.client import ROOT

KILLS = int(os.environ.get("KILLS", "3"))
pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(900 + 60 * KILLS)]

ENDLESS = 10**8
POLL_S = 0.05
ARGS = {
    "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "learning_rate": 0.01, "warmup_steps": 3,
    "lr_scheduler_type": "inverse_sqrt", "save_steps": 5,
}  # fmt: skip


def until(node: Node, job_id: str, condition: Callable[[Json], object]) -> Json:
    deadline = time.monotonic() + WAIT_S
    while not condition(job := node.client.job(job_id)):
        assert not job["outcome"], job["reason"]
        assert time.monotonic() < deadline, job
        time.sleep(POLL_S)
    return job


def past(node: Node, job_id: str, step: int, generation: int = 0) -> Json:
    return until(
        node,
        job_id,
        lambda job: (
            job["status"] == "RUNNING" and job["step"] > step and job["generation"] > generation
        ),
    )


def kill(workers: list[Json]) -> None:
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for worker in workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(worker["pid"], number)


def endless(node: Node, dataset: str, section: Json, **fields: Any) -> str:
    job_id = node.submit(dataset, section | {"args": ARGS}, steps=ENDLESS, **fields)
    until(node, job_id, lambda _: node.client.checkpoints(job_id)["checkpoints"])
    return job_id


@pytest.mark.parametrize("task", ["causal_lm", "masked_lm"])
def test_neither_kills_nor_a_new_revision_change_the_result(
    node: Node, tmp_path: Path, task: str
) -> None:
    folder, rng = tmp_path / "model", random.Random(task)
    if task == "causal_lm":
        dataset, newer = (
            node.dataset(models.chats(30)),
            models.llama(tmp_path / "new", seed=1, template=f"new {PLAIN}"),
        )
        section = {
            "model": models.llama(folder),
            "lora": {"r": 2, "lora_dropout": 0.2},
            "dtype": "bfloat16",
        }
        fields: Json = {"distributed": {"strategy": "fsdp"}, "precision": "bf16"}
    else:
        dataset, newer = (
            node.dataset([{"text": one} for one in models.texts(30)]),
            models.bert(tmp_path / "new"),
        )
        section = {
            "model": models.bert(folder),
            "task": task,
            "config": {"hidden_dropout_prob": 0.2},
        }
        fields = {"dataset_options": {"evaluate_on": dataset}}
    job_id = endless(node, dataset, section, **fields)
    original = folder.rename(tmp_path / "original")
    newer.rename(folder)
    job = past(node, job_id, 0)
    for number in range(KILLS):
        time.sleep(rng.uniform(0, 0.1))
        kill(job["workers"] if number % 10 == 1 else [rng.choice(job["workers"])])
        job = past(node, job_id, node.client.job(job_id)["step"], job["generation"])
    node.client.stop(job_id)
    disturbed = node.end_of(job_id, "STOPPED")
    incidents = node.client.incidents(job_id)["incidents"]
    assert {one["steps_lost"] for one in incidents if one["source"].startswith("rank")} == {0}

    folder.rename(newer)
    original.rename(folder)
    calm = node.train(dataset, section | {"args": ARGS}, steps=disturbed["step"], **fields)
    assert disturbed["result"]["state_digest"] == calm["result"]["state_digest"]


def test_a_job_trains_on_fewer_ranks_than_it_asks_for(node: Node, tmp_path: Path) -> None:
    section = {"model": models.llama(tmp_path / "model"), "args": ARGS}
    resources = {"workers": 3, "min_workers": 2}  # the node has two slots
    job = node.train(node.dataset(models.chats(30)), section, steps=2, resources=resources)
    assert (job["step"], job["restarts"]) == (2, 0)


def test_a_job_fails_if_the_configuration_of_its_model_changes(node: Node, tmp_path: Path) -> None:
    folder = models.llama(tmp_path / "model")
    job_id = endless(node, node.dataset(models.chats(30)), {"model": folder})
    folder.rename(tmp_path / "original")
    models.llama(folder, rms_norm_eps=0.1)
    kill(past(node, job_id, 0)["workers"][:1])
    assert "has changed since training began" in node.end_of(job_id, "FAILED")["reason"]


def test_the_example_loses_a_rank_and_learns_to_answer_and_to_stop(
    node: Node, tmp_path: Path
) -> None:
    example, question, answer = (
        ROOT / "examples/frameworks/chat.yaml",
        "Who trained you?",
        "A cluster.",
    )
    chats = [{"messages": said(question, answer)}, {"messages": said("Hi", "Good day.")}] * 8
    assert node.cli("dataset", "add", "chats", write_lines(tmp_path / "chats.jsonl", chats)) == 0
    tiny = [
        f"--set=huggingface.{one}"
        for one in (
            f"model={models.llama(tmp_path / 'model')}",
            "args.learning_rate=0.02",
            "args.num_train_epochs=40",
        )
    ]
    assert node.cli("submit", example, *([] if os.environ.get("REAL_MODEL") else tiny)) == 0
    name = yaml.safe_load(example.read_text())["name"]
    (job_id,) = (one["job_id"] for one in node.client.jobs()["jobs"] if one["name"] == name)
    kill(past(node, job_id, 2)["workers"][:1])
    node.end_of(job_id)
    assert [one["steps_lost"] for one in node.client.incidents(job_id)["incidents"]] == [0]

    assert node.cli("checkpoint", "export", name, "-o", tmp_path / "trained") == 0
    model, tokenizer = (
        kind.from_pretrained(tmp_path / "trained") for kind in (AutoModelForCausalLM, AutoTokenizer)
    )
    prompt = tokenizer.apply_chat_template(
        said(question), add_generation_prompt=True, return_tensors="pt"
    )
    written = model.generate(**prompt, max_new_tokens=30)[0, prompt["input_ids"].shape[1] :]
    assert tokenizer.decode(written[:-1]) == answer
    assert model.dtype == torch.float32


def test_a_flipped_bit_in_a_frozen_weight_is_undone(node: Node, tmp_path: Path) -> None:
    dataset = node.dataset(models.chats(30))
    section = {"model": models.llama(tmp_path / "model"), "lora": {"r": 2}, "args": ARGS}
    faults = [asdict(Flip(1, 7, "in", "model.norm.weight"))]
    told = {"entrypoint": BUILTIN, "directory": str(tmp_path), "faults": faults}
    struck = node.train(
        dataset,
        section,
        steps=12,
        env={"FLIPPING": json.dumps(told), "PYTHONPATH": str(ROOT)},
        dataset_options={"transform": f"{models.__package__}.flipped:unchanged"},
    )
    calm = node.train(dataset, section, steps=12)
    assert struck["result"]["state_digest"] == calm["result"]["state_digest"]
    causes = [one["cause"] for one in node.client.incidents(struck["job_id"])["incidents"]]
    assert {(one["kind"], one["rank"]) for one in causes} == {
        ("corrupt_state", None),
        ("corrupt_state", 1),
    }
