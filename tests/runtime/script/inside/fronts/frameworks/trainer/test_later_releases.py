"""A release that does not exist yet recovers in place or says why not, and trains the same weights either way."""

from __future__ import annotations

import pytest

from tests.runtime.script.inside.fronts.frameworks.trainer.conftest import Runner

pytestmark = [pytest.mark.frameworks, pytest.mark.slow]

OPTIONS = {"max_steps": 7, "eval_strategy": "no", "save_strategy": "no"}
RELEASES = {
    "other parameters": (
        {
            "def _run_epoch(\n        self,": "def _run_epoch(self, added,",
            "self._run_epoch(": "self._run_epoch(None,",
            "(epoch_iterator, num_batches, self.args.device)": "(num_batches=num_batches, epoch_iterator=epoch_iterator, device=self.args.device)",
        },
        0,
        "rank 1 recovers in place",
    ),
    "a renamed method": (
        {"_run_epoch": "_one_epoch"},
        1,
        "transformers 9.0.0 lacks Trainer._run_epoch",
    ),
    "a renamed attribute": ({"model_wrapped": "wrapper"}, 1, "no attribute 'model_wrapped'"),
    "another result": (
        {
            "return model, train_dataloader": "return model",
            "model, train_dataloader = self._prepare": "model = self._prepare",
        },
        1,
        "Trainer._prepare_for_training does not fit transformers 9.0.0",
    ),
    "another way to resume": (
        {"step = steps_trained_in_current_epoch - 1": "step = steps_trained_in_current_epoch"},
        1,
        "the new process of rank 1",
    ),
}


@pytest.mark.parametrize("name", RELEASES)
def test_a_later_release_changes_no_result(run: Runner, name: str) -> None:
    changes, restarts, told = RELEASES[name]
    killed = run(OPTIONS, (1, "substep 3"), changes=changes)
    assert (killed.restarts, told in killed.log) == (restarts, True), killed.log
    assert killed.files["result-0.pt"] == run.calm(OPTIONS)["result-0.pt"]
