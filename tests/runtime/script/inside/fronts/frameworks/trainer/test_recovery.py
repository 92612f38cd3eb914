"""A Trainer script that loses ranks keeps its survivors, and ends with the files of torch's own DDP."""

from __future__ import annotations

import shutil
from typing import Any, NamedTuple

import pytest

from tests.runtime.script.inside.fronts.frameworks.trainer.conftest import Runner
from tests.runtime.script.inside.restore.replay.ranks import KILLS
from tests.runtime.script.inside.restore.replay.traps import ADOPTS, AT_RISK, COPIES, DRY_STEP

pytestmark = pytest.mark.frameworks

BEST = {"load_best_model_at_end": True, "metric_for_best_model": "loss"}
PLATEAU = {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 1, "threshold": 0.9}, "warmup_steps": 0}  # fmt: skip
SHORT = {"num_train_epochs": 2}
GENERATING = {"num_generations": 2, "max_completion_length": 4, "max_steps": 14, "eval_steps": 7, "logging_steps": 3}  # fmt: skip


class Case(NamedTuple):
    options: dict[str, Any]
    traps: list[tuple[int, str]]


CASES = {
    "steps": Case(SHORT, [(1, "substep 1"), (0, "after gradients 2"), (0, "save 4"), (1, "top 7"), (0, "update 9")]),
    "epochs": Case(SHORT | {"eval_strategy": "epoch", "save_strategy": "epoch", "logging_strategy": "epoch", "train_sampling_strategy": "group_by_length"}, [(1, "epoch 5"), (0, "top 6"), (1, "evaluation 10")]),
    "evaluations in bf16": Case({"max_steps": 5, "eval_on_start": True, "bf16": True, "neftune_noise_alpha": 5.0}, [(0, "top 1"), (0, "evaluation 4"), (1, "before the last evaluation")]),
    "compiled": Case({"max_steps": 6, "eval_strategy": "no", "torch_compile": True, "torch_compile_backend": "eager"}, [(1, "top 4")]),
    "rotation": Case({"max_steps": 5, "save_steps": 1, "save_total_limit": 1, "eval_strategy": "no"}, [(0, "save 2"), (1, "saved 4")]),
    "the end": Case(BEST | {"max_steps": 4, "eval_steps": 2, "save_steps": 2, "save_total_limit": 1, "greater_is_better": True}, [(1, "trained"), (0, "finished")]),
    "early stopping": Case(BEST | PLATEAU | {"features": ["early stopping"], "eval_steps": 2}, [(1, "top 6"), (0, "evaluation 8")]),
    "unseeded order": Case({"accelerator_config": {"use_seedable_sampler": False}}, [(0, "top 3"), (0, "substep 6"), (1, "substep 8")]),
    "persistent": Case({"dataloader_num_workers": 1, "dataloader_persistent_workers": True}, [(1, "substep 6"), (0, "top 14")]),
    "masking": Case(SHORT | {"features": ["masking"]}, [(1, "top 3"), (0, "evaluation 8")]),
    "masking in processes": Case(SHORT | {"features": ["masking"], "dataloader_num_workers": 2}, [(0, "substep 8")]),
    "masking in persistent processes": Case({"features": ["masking"], "dataloader_num_workers": 2, "dataloader_persistent_workers": True}, [(0, "substep 6"), (1, "top 13")]),
    "a collator that counts": Case({"features": ["curriculum"]}, [(1, "top 4")]),
    "a stream that rank 0 loads": Case({"features": ["stream"], "max_steps": 14, "gradient_accumulation_steps": 1}, [(1, "top 3"), (0, "update 5"), (0, "top 7"), (0, "top 9"), (1, "update 11")]),
    "a stream that ends within a step": Case({"features": ["stream"], "max_steps": 6, "gradient_accumulation_steps": 4}, [(1, "update 1"), (0, "update 3")]),
    "a streaming dataset": Case({"features": ["streaming dataset"], "max_steps": 8}, [(0, "top 2"), (0, "update 5")]),
    "a streaming dataset on each rank": Case({"features": ["streaming dataset"], "max_steps": 8, "dataloader_num_workers": 2, "accelerator_config": {"dispatch_batches": False}}, [(1, "update 4")]),
    "hidden states": Case({"features": ["own loss", "hidden states"], "max_steps": 8}, [(1, "top 5")]),
    "own state": Case({"features": ["own loss", "averaging"], "max_steps": 36, "eval_steps": 30, "save_steps": 30}, [(1, "top 7"), (0, "top 32"), (0, "top 35")]),
    "sft": Case(SHORT | {"features": ["sft", "lora"], "logging_steps": 4} | BEST, [(1, "top 3"), (0, "substep 7"), (0, "trained")]),
    "dpo": Case(SHORT | {"features": ["dpo", "lora"], "logging_steps": 4}, [(0, "top 3"), (1, "evaluation 8")]),
    "dpo with a moving reference": Case(SHORT | {"features": ["dpo"], "sync_ref_model": True, "ref_model_sync_steps": 2}, [(1, "top 7")]),
    "grpo": Case(GENERATING | {"features": ["grpo"], "log_completions": True}, [(1, "reward 2"), (0, "evaluation 7"), (0, "top 9"), (1, "substep 12")]),
    "grpo with kept completions": Case(GENERATING | {"features": ["grpo", "lora"], "steps_per_generation": 4, "num_iterations": 2, "beta": 0.1}, [(1, "top 3"), (0, "update 6"), (1, "reward 8"), (0, "substep 10")]),
    "rloo": Case(GENERATING | {"features": ["rloo", "lora"], "num_iterations": 3}, [(0, "top 2"), (1, "update 5")]),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_step_is_lost_and_all_files_are_those_of_a_calm_run(run: Runner, name: str) -> None:
    options, traps = CASES[name]
    disturbed = run(options, *traps)
    assert (disturbed.restarts, disturbed.started) == (0, 2 + len(traps)), disturbed.log
    assert f"{AT_RISK} variables" not in disturbed.log, disturbed.log
    assert disturbed.files == run.calm(options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["steps", "evaluations in bf16", "the end", "a stream that ends within a step", "sft"]
)
def test_live_snapshots_leave_the_files_of_a_calm_run(run: Runner, name: str) -> None:
    options, traps = CASES[name]
    disturbed = run(options, *traps, is_live=True)
    assert (disturbed.restarts, disturbed.started) == (0, 2 + len(traps)), disturbed.log
    assert (ADOPTS in disturbed.log, COPIES in disturbed.log) == (True, False), disturbed.log
    assert disturbed.files == run.calm(options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["steps", "compiled", "persistent", "a stream that rank 0 loads", "dpo", "grpo"]
)
def test_dry_steps_leave_the_files_of_a_calm_run(run: Runner, name: str) -> None:
    options, traps = CASES[name]
    disturbed = run(options, *traps, rehearses=True)
    assert (disturbed.restarts, disturbed.started) == (0, 2 + len(traps)), disturbed.log
    assert DRY_STEP in disturbed.log, disturbed.log
    assert disturbed.files == run.calm(options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        {},
        {"ignore_data_skip": True, "restore_callback_states_from_checkpoint": True},
        {
            "features": ["resume", "stream"],
            "max_steps": 14,
            "per_device_train_batch_size": 1,
            "gradient_accumulation_steps": 1,
        },
    ],
    ids=["in its epoch", "with its callbacks", "in a stream"],
)
def test_a_run_that_resumed_from_a_checkpoint_recovers_too(
    run: Runner, more: dict[str, Any]
) -> None:
    options = (
        BEST | {"features": ["resume", "early stopping"], "eval_steps": 3, "save_steps": 6} | more
    )
    first, second = run.folder(), run.folder()
    run(options | {"max_steps": 6}, in_place=False, folder=first)
    shutil.copytree(first, second, dirs_exist_ok=True)
    calm = run(options, in_place=False, folder=first)
    disturbed = run(options, (1, "gradients 7"), (0, "top 9"), (1, "top 11"), folder=second)
    assert disturbed.restarts == 0, disturbed.log
    assert disturbed.files == calm.files


@pytest.mark.slow
def test_three_ranks_are_killed_at_random_moments(run: Runner) -> None:
    options = BEST | {"features": ["sft", "lora"], "max_steps": 18 + 2 * KILLS}
    disturbed = run(options, ranks=3, kills=KILLS, seed=1)
    assert disturbed.restarts == 0, disturbed.log
    assert disturbed.files == run(options, ranks=3).files
