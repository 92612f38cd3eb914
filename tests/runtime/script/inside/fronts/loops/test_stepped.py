"""The programs of ``stepped.py`` end with torchrun's bits: from memory, or after saying what is not protected."""

import pytest

from tests.runtime.script.inside.fronts.loops import runs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROTECTED = {
    "wrapped_persistent_loaders": "step:8 step:14",
    "begins_within_an_epoch": "step:2 step:8",
    "begins_within_an_epoch_of_persistent_workers": "step:1 step:8",
    "sets_its_own_epochs": "step:9 step:14",
    "hook_within_each_epoch": "step:8 step:10",
    "captures_outputs": "step:4",
}
UNPROTECTED = {
    "hook_from_a_step": ("step:9", "training has added a hook to 'trainer.model.module.0'"),
    "hook_from_an_earlier_epoch": ("step:14", "training has added a hook"),
}


@pytest.fixture(autouse=True)
def _programs(monkeypatch):
    monkeypatch.setattr(runs, "SHAPES", runs.SHAPES.with_name("stepped.py"))


@pytest.mark.parametrize(
    "shape",
    [
        pytest.param(shape, marks=[pytest.mark.frameworks] * (shape == "captures_outputs"))
        for shape in PROTECTED
    ],
)
def test_a_kill_costs_no_finished_step(launch, tmp_path, shape):
    outcome = runs.compare(launch, tmp_path, shape, PROTECTED[shape])
    assert outcome.updates == sorted(set(outcome.updates)), outcome.said
    assert "takes no snapshots" not in outcome.said


@pytest.mark.parametrize("shape", UNPROTECTED)
def test_a_hook_that_a_restart_would_lack_is_named_once(launch, tmp_path, shape):
    kills, words = UNPROTECTED[shape]
    assert runs.compare(launch, tmp_path, shape, kills).said.count(words) == 1


def test_a_snapshot_serves_its_own_round_and_not_the_next(launch, tmp_path):
    shape, kills = "one_loop_in_each_round_of_while", "step:3 evaluation:1"
    outcome = runs.compare(launch, tmp_path, shape, kills)
    assert outcome.updates == list(range(18)), outcome.said
    assert "may be from another round" in outcome.said
    assert "distroml.epochs and distroml.batches" in outcome.said
