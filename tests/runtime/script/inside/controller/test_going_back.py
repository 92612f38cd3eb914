"""A sharded framework keeps its processes through a kill, and ends with torchrun's bits. In doubt, all ranks restart."""

from pathlib import Path

import pytest

from tests.programs import catalog
from tests.runtime.script.inside.fronts.loops import runs

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(900)]
SCRIPT = Path(__file__).with_name("sharded.py")


@pytest.fixture
def compare(launch, tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "SHAPES", Path(catalog.__file__).with_name("code") / "on_cpu.py")

    def run(words, kills, **options):
        options |= {"warm": True, "more": "--in-place", "DISTROML_SNAPSHOT_EVERY": "4"}
        return runs.compare(launch, tmp_path, f"{SCRIPT} {words}", kills, **options)

    return run


@pytest.mark.parametrize(
    ("words", "kills"),
    [
        ("trainer", "step:7 step:12"),
        ("trainer workers", "save:18"),
        ("trainer frozen", "evaluation:14"),
        ("lightning", "step:12 evaluation:15"),
        ("lightning workers", "save:18"),
    ],
)
def test_no_process_starts_after_a_kill(compare, words, kills):
    outcome = compare(words, kills)
    assert (outcome.starts, outcome.excuses) == (0, ""), outcome.said
    assert len(outcome.updates) > len(set(outcome.updates)), "it has gone back"
    assert [start for _, start, text in outcome.notes if text == "trains"] == [0, 0]
    assert "Traceback" not in outcome.said


def test_a_first_step_that_differs_makes_all_ranks_restart(compare):
    outcome = compare("lightning remembers", "step:8", restarts=2)
    assert outcome.starts == 2
    assert "the repeated step differs from the lost one" in outcome.launch.story


@pytest.mark.parametrize(
    ("words", "restarts", "reason"),
    [
        ("lightning hook", 2, "added a hook to"),  # a warm process learns that only after the kill
        ("lightning unknown", 1, "LambdaCallback, which may keep something of a discarded step"),
        ("trainer fsdp1", 1, "it uses FSDP1, so all of its ranks restart"),
    ],
)
def test_what_cannot_go_back_restarts_from_the_snapshot(compare, words, restarts, reason):
    outcome = compare(words, "step:8", restarts=restarts)
    assert reason in outcome.excuses + outcome.said
    assert outcome.updates.count(1) == 1
