"""An unchanged Lightning script loses ranks, and leaves the same files as if it had not."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.runtime.script.inside.fronts.frameworks.scripts import Script
from tests.runtime.script.inside.restore.replay.ranks import Forkserver

pytestmark = [pytest.mark.frameworks, pytest.mark.slow]

SCRIPT = Path(__file__).with_name("script.py")
EXAMPLE = Path(__file__).parents[7] / "examples/frameworks/train_lightning.py"


@pytest.fixture(scope="module")
def server() -> Iterator[Forkserver]:
    with Forkserver(["lightning.pytorch", "pytorch_lightning"]) as started:
        yield started


@pytest.fixture(scope="module")
def script(server: Forkserver, tmp_path_factory: pytest.TempPathFactory) -> Script:
    return Script(server, SCRIPT, tmp_path_factory.mktemp("lightning"))


@pytest.mark.parametrize("arguments", [(), ("manual",)], ids=["automatic", "manual"])
def test_a_calm_run_equals_plain_lightning(script: Script, arguments: tuple[str, ...]) -> None:
    files = script.calm(*arguments)
    assert "logs/lightning_logs/version_0/checkpoints/last.ckpt" in files
    assert files == script.calm(*arguments, in_place=False)


DEATHS = {
    "within steps and between epochs": (
        (1, "gradients 1"),
        (0, "epoch 1"),
        (0, "after gradients 5"),
        (1, "update 9"),
    ),
    "within validations and saves": (
        (0, "before save 0"),
        (0, "after save 1"),
        (1, "validation 2.2"),
    ),
    "at the end": ((1, "gradients 11"), (0, "after fit"), (1, "test")),
}


@pytest.mark.parametrize("when", DEATHS)
def test_a_death_changes_no_file(script: Script, when: str) -> None:
    script.recovers(deaths=DEATHS[when])


@pytest.mark.parametrize("when", DEATHS)
def test_a_death_changes_no_file_with_live_snapshots(script: Script, when: str) -> None:
    script.recovers(deaths=DEATHS[when], is_live=True)


@pytest.mark.parametrize(
    "way",
    [
        "manual",
        "often reload bar",
        "workers noise",
        "stream noise",
        "stream workers",
        "stateful noise",
        "impatient old-name",
    ],
)
def test_other_ways_to_train_recover_too(script: Script, way: str) -> None:
    script.recovers(*way.split(), deaths=((0, "gradients 6"), (1, "validation 2.1")))


@pytest.mark.parametrize("loader", ["plain", "stateful"])
def test_a_run_that_resumed_from_a_checkpoint_recovers(
    script: Script, tmp_path: Path, loader: str
) -> None:
    """The checkpoint is from the middle of an epoch, and a new process finds a later one."""
    folder, first = tmp_path / "job", tmp_path / "first"
    folder.mkdir()
    script.run("resume", "often", loader, "short", folder=folder)
    shutil.copytree(folder, first)
    calm = script.run("resume", "often", loader, folder=folder)
    shutil.rmtree(folder)
    shutil.copytree(first, folder)
    outcome = script.run(
        "resume", "often", loader, deaths=((0, "validation 2.1"), (1, "after fit")), folder=folder
    )
    assert (outcome.restarts, outcome.files) == (0, calm.files), outcome.log


@pytest.mark.parametrize(
    ("state", "told"), [("iterator", "'Model.counter' has changed"), ("hidden", "restart")]
)
def test_hidden_state_ends_in_a_restart(script: Script, state: str, told: str) -> None:
    outcome = script.run(state, deaths=((1, "top 3"),))
    assert (outcome.restarts, told in outcome.log) == (1, True), outcome.log
    weights = outcome.files["result-1.json"]["weights"]
    assert weights == script.calm(state)["result-1.json"]["weights"]


def test_what_is_not_covered_says_so_and_trains_as_ever(script: Script) -> None:
    outcome = script.run("twice", "short")
    assert "fit() a second time" in outcome.log
    assert outcome.files == script.calm("twice", "short", in_place=False)


def test_fabric_says_that_it_is_not_covered(server: Forkserver, tmp_path: Path) -> None:
    (path := tmp_path / "fabric.py").write_text(
        "import lightning\nlightning.Fabric(devices=2, strategy='ddp').launch()"
    )
    assert "it uses Lightning Fabric" in Script(server, path, tmp_path).run().log


def test_kills_at_random_moments(script: Script) -> None:
    script.survives_random_kills()


def test_the_example(server: Forkserver, tmp_path: Path) -> None:
    Script(server, EXAMPLE, tmp_path).recovers(deaths=((0, "gradients 20"),))
