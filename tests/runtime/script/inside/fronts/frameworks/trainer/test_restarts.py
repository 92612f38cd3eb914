"""What cannot recover in place restarts, says why, and ends with the weights of a calm run."""

from __future__ import annotations

from typing import Any

import pytest

from tests.runtime.script.inside.fronts.frameworks.trainer.conftest import Runner

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"features": ["evaluate first"]}, "EACH RANK TRAINS ALONE"),
        ({"auto_find_batch_size": True}, "auto_find_batch_size is not covered"),
    ],
    ids=["evaluated before", "before the ranks meet"],
)
def test_what_is_not_covered_says_so_before_its_first_step(
    run: Runner, options: dict[str, Any], reason: str
) -> None:
    options = options | {"max_steps": 3, "eval_strategy": "no"}
    disturbed = run(options, (1, "substep 1"))
    assert disturbed.restarts == 1
    assert reason in disturbed.log
    assert disturbed.files == run.calm(options)


def test_a_subclass_with_another_loop_is_named(run: Runner) -> None:
    calm = run({"features": ["own loop"], "max_steps": 1, "eval_strategy": "no"})
    assert "OwnLoop replaces get_batch_samples" in calm.log


def test_a_second_training_restarts(run: Runner) -> None:
    options = {"features": ["train twice"], "max_steps": 3, "eval_strategy": "no"}
    disturbed = run(options, (0, "top 2"), (1, "before the last evaluation"))
    assert (disturbed.restarts, disturbed.started) == (1, 5)
    assert "first train()" in disturbed.log
    assert disturbed.files == run.calm(options)


def test_a_reward_that_differs_when_it_is_asked_again_ends_in_a_restart(run: Runner) -> None:
    options = {"num_generations": 2, "max_completion_length": 4, "max_steps": 4}
    disturbed = run(options | {"features": ["grpo", "a judge that varies"]}, (1, "top 2"))
    assert disturbed.restarts == 1, disturbed.log


def test_hidden_state_ends_in_a_restart(run: Runner) -> None:
    options = {"features": ["own loss", "state in a library"]}
    disturbed = run(options, (1, "top 4"))
    assert disturbed.restarts == 1
    assert disturbed.files == run.calm(options)


@pytest.mark.parametrize("when", ["late before a save", "late at the end"])
def test_no_restart_resumes_from_weights_that_hidden_state_has_changed(
    run: Runner, when: str
) -> None:
    options = {"features": [when, "resume"], "max_steps": 10, "eval_strategy": "no"}
    # The one save is after the hidden state has acted, or there is none.
    options |= {"save_steps": 8} if "save" in when else {"save_strategy": "no"}
    disturbed = run(options, (0, "top 2"))
    assert (disturbed.restarts, "different weights" in disturbed.log) == (1, True), disturbed.log
    assert disturbed.files == run.calm(options)


def test_a_best_checkpoint_that_the_script_has_deleted_ends_in_a_restart(run: Runner) -> None:
    options = {"features": ["tidy"], "max_steps": 4, "eval_steps": 2, "save_steps": 2}
    options |= {"load_best_model_at_end": True, "metric_for_best_model": "loss"}
    options |= {"greater_is_better": True}
    disturbed = run(options, (0, "before the last evaluation"))
    assert disturbed.files == run.calm(options)
    assert disturbed.restarts == 1
