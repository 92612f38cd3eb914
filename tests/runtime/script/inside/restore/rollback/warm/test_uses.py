"""Whatever a script does with its process groups ends with torchrun's bits, with and without a failure."""

from pathlib import Path

import pytest

from tests.launcher.launches import TORCHRUN
from tests.runtime.script.inside.fronts.loops import runs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
USES, MIXTURES = (Path(__file__).with_name(name) for name in ("uses.py", "mixtures.py"))


def test_detachable_groups_act_as_those_of_torch(launch, tmp_path, monkeypatch):
    def results(outcome):
        return sorted(note for note in outcome.notes if ":" in note[2])

    monkeypatch.setattr(runs, "SHAPES", USES)
    expected = results(runs.run(launch, tmp_path, "", by=TORCHRUN))
    assert [text for *_, text in expected if "fails" in text] == []
    assert results(runs.run(launch, tmp_path, "", warm=True)) == expected


@pytest.mark.parametrize("shape", ["replicated", "split"])
def test_each_kind_of_model_recovers_without_a_start(launch, tmp_path, monkeypatch, shape):
    monkeypatch.setattr(runs, "SHAPES", MIXTURES)
    outcome = runs.compare(launch, tmp_path, shape, "step:5 step:9", warm=True)
    assert outcome.starts == 0, outcome.said + outcome.excuses


def test_ranks_can_make_groups_before_and_after_a_kill(launch, tmp_path, monkeypatch):
    """No survivor may stay, since it would give the next group another name than a warm process."""
    monkeypatch.setattr(runs, "SHAPES", MIXTURES)
    outcome = runs.compare(launch, tmp_path, "makes_groups", "step:5", warm=True)
    assert outcome.updates == sorted(set(outcome.updates))
