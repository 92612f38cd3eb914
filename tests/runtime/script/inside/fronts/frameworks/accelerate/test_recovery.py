"""A loop on Accelerate loses ranks, and leaves the same files as if it had not."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.runtime.script.inside.fronts.frameworks.scripts import Script
from tests.runtime.script.inside.restore.replay.ranks import Forkserver

pytestmark = [pytest.mark.frameworks, pytest.mark.slow]

SCRIPT = Path(__file__).with_name("script.py")
EXAMPLE = Path(__file__).parents[7] / "examples/frameworks/train_accelerate.py"


@pytest.fixture(scope="module")
def server() -> Iterator[Forkserver]:
    with Forkserver(["accelerate", "torch._dynamo"]) as started:
        yield started


@pytest.fixture(scope="module")
def script(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Script:
    return Script(server, SCRIPT, tmp_path_factory.mktemp("accelerate"))


def test_a_calm_run_equals_plain_accelerate(script: Script) -> None:
    assert "checkpoints/checkpoint_2/random_states_1.pkl" in script.calm()
    assert script.calm() == script.calm(in_place=False)


DEATHS = {
    "within steps and between epochs": (
        (1, "gradients 1"),
        (0, "epoch 1"),
        (0, "after gradients 5"),
        (1, "update 9"),
    ),
    "within evaluations and saves": ((0, "save 0"), (1, "evaluation 1.2"), (0, "after save 2")),
    "at the end": ((1, "gradients 11"), (0, "after the loop")),
}


@pytest.mark.parametrize("when", DEATHS)
def test_a_death_changes_no_file(script: Script, when: str) -> None:
    script.recovers(deaths=DEATHS[when])


@pytest.mark.parametrize("when", DEATHS)
def test_a_death_changes_no_file_with_live_snapshots(script: Script, when: str) -> None:
    script.recovers(deaths=DEATHS[when], is_live=True)


@pytest.mark.parametrize("way", ["break", "workers", "stream", "stateful"])
def test_other_loops_recover_too(script: Script, way: str) -> None:
    script.recovers(way, deaths=((0, "gradients 6"), (1, "after the loop")))


@pytest.mark.parametrize("state", ["hidden", "late break", "late return"])
def test_hidden_state_ends_in_a_restart(script: Script, state: str) -> None:
    outcome = script.run(*state.split(), deaths=((1, "top 3"),))
    assert (outcome.restarts, outcome.files) == (1, script.calm(*state.split())), outcome.log


@pytest.mark.parametrize(
    ("way", "told"),
    [
        ("range", "lacks the line"),
        ("islice", "pass through islice"),
        ("evaluate-first", "does not train"),
    ],
)
def test_what_is_not_covered_says_so_and_trains_as_ever(
    script: Script, way: str, told: str
) -> None:
    outcome = script.run(way)
    assert told in outcome.log
    assert outcome.files == script.calm(way, in_place=False)


def test_kills_at_random_moments(script: Script) -> None:
    script.survives_random_kills()


def test_the_example(server: Forkserver, tmp_path: Path) -> None:
    Script(server, EXAMPLE, tmp_path).recovers(deaths=((0, "gradients 20"),))
