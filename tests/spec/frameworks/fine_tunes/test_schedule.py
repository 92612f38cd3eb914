"""The arguments that say how long a fine-tune trains, when it evaluates and saves, and which checkpoint is its best."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from distroml.errors import InvalidSpec
from distroml.model import levels
from distroml.spec import Checkpointing, parse_spec
from distroml.spec.frameworks.fine_tunes import schedule
from tests.spec.frameworks.test_trainer_arguments import parsed

HELD = {"val_set_size": 0.1}
BEST = HELD | {"load_best_model_at_end": True}


@pytest.mark.parametrize(
    ("args", "steps"),
    [
        ({"save_strategy": "epoch"}, [10, 20]),
        ({"saves_per_epoch": 3}, [4, 7, 10, 14, 17, 20]),
        ({"saves_per_epoch": 99}, list(range(1, 24))),
        ({"save_steps": 0.25}, [6, 12, 18]),
        ({"save_steps": 9, "save_strategy": "steps"}, [9, 18]),
        ({"save_strategy": "no"}, []),
    ],
)
def test_saves_in_two_and_a_quarter_epochs_of_ten_steps(args: Any, steps: list[int]) -> None:
    spec = parsed(args | {"num_train_epochs": 2.25})
    assert schedule.total_steps(spec, 10) == 23
    saves = schedule.save_frequency(spec, 10)
    assert [step for step in range(1, 24) if saves.is_due(step - 1, step)] == steps
    assert parse_spec(msgspec.json.encode(spec)) == spec


@pytest.mark.parametrize(
    ("task", "args", "policy"),
    [
        ("causal_lm", BEST, ("eval_loss", "min", True)),
        ("causal_lm", BEST | {"metric_for_best_model": "loss"}, ("eval_loss", "min", True)),
        ("causal_lm", {"metric_for_best_model": "perplexity"}, ("perplexity", "min", False)),
        ("causal_lm", {"save_strategy": "best"}, ("eval_loss", "min", False)),
        ("classification", {"metric_for_best_model": "eval_accuracy"}, ("accuracy", "max", False)),
        ("classification", BEST | {"greater_is_better": True}, ("eval_loss", "max", True)),
    ],
)
def test_retention_and_early_stopping_follow_the_best_model(
    task: str, args: Any, policy: Any
) -> None:
    spec = parsed(HELD | args, {"task": task}, early_stopping={"patience": 2})
    saving, stopping = spec.checkpointing, spec.early_stopping
    assert (saving.keep_best, saving.best_metric, saving.best_is, saving.export_best) == (
        1,
        *policy,
    )
    assert (stopping.metric, stopping.best_is) == policy[:2]
    assert parse_spec(msgspec.json.encode(spec)) == spec


@pytest.mark.parametrize(
    ("args", "fields", "named"),
    [
        ({"load_best_model_at_end": True}, {}, "evaluate_on"),
        ({"evals_per_epoch": 2}, {}, "evaluate_on"),
        (BEST | {"metric_for_best_model": "accuracy"}, {}, "metric_for_best_model"),
        (BEST | {"save_strategy": "no"}, {}, "save_strategy"),
        (BEST, {"checkpointing": {"enabled": False}}, "enabled"),
        (BEST, {"checkpointing": {"best_metric": "loss"}}, "metric_for_best_model"),
        (BEST, {"checkpointing": {"best_is": "max"}}, "greater_is_better"),
        ({"greater_is_better": True}, {}, "greater_is_better"),
        ({"save_steps": 2.5}, {}, "save_steps"),
        ({"save_steps": 5, "save_strategy": "epoch"}, {}, "save_steps"),
        ({"save_steps": 5, "saves_per_epoch": 1}, {}, "saves_per_epoch"),
        ({"save_strategy": "epoch"}, {"checkpointing": {"every_n_steps": 5}}, "save_strategy"),
        ({"saves_per_epoch": 1}, {"checkpointing": {"enabled": False}}, "saves_per_epoch"),
        (HELD | {"eval_steps": 0.5}, {"evaluate_every_n_steps": 5}, "eval_steps"),
        (HELD | {"evals_per_epoch": 2, "eval_strategy": "epoch"}, {}, "evals_per_epoch"),
        (HELD, {"dataset_options": {"evaluate_on": "held"}}, "val_set_size"),
        ({"warmup_ratio": 0.1, "warmup_steps": 3}, {}, "warmup_ratio"),
        ({"warmup_ratio": 0.1, "lr_scheduler_type": "constant"}, {}, "warmup_ratio"),
    ],
)
def test_what_would_have_no_effect_is_refused(args: Any, fields: Any, named: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        parsed(args, **fields)
    assert refused.value.field.endswith(f".{named}")


@pytest.mark.parametrize("name", ["num_train_epochs", "save_steps", "eval_steps"])
def test_only_fractions_wait_for_the_end_of_an_upgrade(name: str) -> None:
    fraction, whole = (
        parsed({name: n}, dataset_options={"evaluate_on": "held"}) for n in (0.5, 2.0)
    )
    assert levels.beyond(16, fraction) == f"huggingface.args.{name}"
    assert levels.beyond(16, whole) is None


def test_what_clients_of_earlier_releases_send_means_the_same() -> None:
    defaults = msgspec.to_builtins(levels.as_of(16, Checkpointing()))
    spec = parsed({"save_steps": 9.0}, checkpointing=defaults)
    assert spec.checkpointing.every_n_steps == 9
    assert b'"save_steps":9,' in msgspec.json.encode(spec)
