"""The optimizers of Transformers' factory on real workers, against Trainer and after a restore."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.huggingface.optimizers.optimization import optimizer_for
from distroml.spec import convert_spec
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node
from tests.runtime.training.frameworks.huggingface.test_recovery import ENDLESS, kill, past

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(900)]

LIBRARIES = {"PYTHONPATH": str(Path(sys.prefix) / "optimizers")}
TOKENS = list(range(5, 125))
ARGS = {"per_device_train_batch_size": 1, "learning_rate": 0.003, "lr_scheduler_type": "constant"}
LOW_RANK = {"optim_target_modules": ["mlp"], "optim_args": "rank=4, update_proj_gap=4"}
CASES = {
    "adafactor": ("fsdp", {"weight_decay": 0.1}),
    "sgd": ("tensor", {"optim_args": "momentum=0.9, nesterov=true"}),
    "adagrad": ("fsdp", {"optim_args": "eps=1e-6"}),
    "adamw_8bit": ("fsdp", {"weight_decay": 0.1, "adam_beta2": 0.9}),
    "paged_lion_8bit": ("data_parallel", {}),
    "ademamix": ("zero", {"optim_args": "alpha=2"}),
    "galore_adamw": ("data_parallel", LOW_RANK),
    "apollo_adamw": ("zero", LOW_RANK),
    "grokadamw": ("data_parallel", {}),
    "stable_adamw": ("fsdp", {}),
    "schedule_free_adamw": ("data_parallel", {"warmup_steps": 2}),
    "adamw_torch_4bit": ("zero", {}),
}
ByTrainer = Callable[[dict[str, Any]], tuple[dict[str, torch.Tensor], float]]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model whose matrices are just large enough for quantized moments."""
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
    return models.llama(tmp_path_factory.mktemp("wide"), **sizes)


@pytest.fixture(scope="module")
def dataset(node: Node) -> str:
    return node.dataset([{"input_ids": TOKENS}] * 2)


@pytest.fixture(scope="module")
def by_trainer(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ByTrainer]:
    """Return the weights and the loss that Trainer gets with some arguments."""

    def train(args: dict[str, Any]) -> tuple[dict[str, torch.Tensor], float]:
        saved = tmp_path_factory.mktemp("trainer") / "trained.pt"
        print(json.dumps([str(folder), TOKENS, args, str(saved)]), file=server.stdin, flush=True)
        assert server.stdout.readline() == "0\n"
        return torch.load(saved)

    command, pipe = [sys.executable, Path(__file__).with_name("by_trainer.py")], subprocess.PIPE
    environ = os.environ | LIBRARIES
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environ, text=True) as server:
        yield train
        server.kill()


def flat(weights: dict[str, torch.Tensor]) -> torch.Tensor:
    return torch.cat([weights[name].float().flatten() for name in sorted(weights)])


@pytest.mark.parametrize("optim", CASES)
def test_an_optimizer_trains_as_in_trainer_and_resumes_with_the_same_bits(
    node: Node, folder: Path, dataset: str, by_trainer: ByTrainer, optim: str
) -> None:
    strategy, options = CASES[optim]
    args = ARGS | options | {"optim": optim, "max_steps": 6}
    section = {"model": folder, "args": args | {"save_steps": 3}}
    fields = {"distributed": {"strategy": strategy}, "env": LIBRARIES}
    fields["dataset_options"] = {
        "evaluate_on": dataset,
        "transform": f"{__package__}.libraries:unchanged",
    }
    job = node.train(dataset, section, **fields)
    resumed = node.train(dataset, section, init_from={"job": job["job_id"], "step": 3}, **fields)
    assert resumed["result"]["state_digest"] == job["result"]["state_digest"]

    weights, loss = by_trainer(args)
    assert job["result"]["metrics"]["eval_loss"] == pytest.approx(loss, rel=1e-4)
    start, ours = (
        flat(AutoModelForCausalLM.from_pretrained(path).state_dict())
        for path in (folder, node.export(job))
    )
    # Where moments are quantized, a gradient's last bit may move a single weight by a whole step.
    assert (ours - flat(weights)).norm() < (flat(weights) - start).norm() / 100


@pytest.mark.parametrize("optim", ["adamw_8bit", "galore_adamw", "schedule_free_adamw"])
def test_a_kill_changes_no_bit(node: Node, folder: Path, dataset: str, optim: str) -> None:
    strategy, options = CASES[optim]
    section = {"model": folder, "args": ARGS | options | {"optim": optim}}
    fields = {"distributed": {"strategy": strategy}, "env": LIBRARIES}
    fields["dataset_options"] = {"evaluate_on": dataset}
    job_id = node.submit(dataset, section, steps=ENDLESS, **fields)
    job = past(node, job_id, 2)
    kill(job["workers"][:1])
    past(node, job_id, node.client.job(job_id)["step"] + 4, job["generation"])
    node.client.stop(job_id)
    killed = node.end_of(job_id, "STOPPED")
    calm = node.train(dataset, section, steps=killed["step"], **fields)
    assert killed["result"]["state_digest"] == calm["result"]["state_digest"]


def test_what_the_factory_lacks_or_ignores_is_refused_by_name() -> None:
    def build(**args: object) -> torch.optim.Optimizer:
        section = {"model": "a/b", "args": args}
        spec = convert_spec({"framework": "huggingface", "dataset": "d", "huggingface": section})
        return optimizer_for(torch.nn.Linear(2, 2), spec.hyperparameters, spec.huggingface.args)

    assert build(optim="ademamix", optim_args="alpha=5").defaults["alpha"] == 5  # its default
    for args, message in (
        ({"optim": "adafacter"}, "does not have.*adafactor"),
        ({"optim": "grokadamw"}, "pip install grokadamw"),
        ({"optim": "adafactor", "adam_beta1": 0.5}, "adam_beta1 has no effect"),
        ({"optim": "sgd", "optim_args": "momentun=0.9"}, "momentun has no effect"),
        ({"optim": "adamw_torch", "optim_target_modules": "all-linear"}, "modules has no effect"),
    ):
        with pytest.raises(InvalidSpec, match=message):
            build(**args)
