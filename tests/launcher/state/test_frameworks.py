"""A framework's script under ``--in-place`` and ``--state-dir`` keeps its survivors, and its state beyond the run."""

import csv
import functools
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.launcher.launches import TIMEOUT_S, TORCHRUN
from tests.launcher.state.conftest import results_in, updates_in
from tests.launcher.state.test_endings import signal_all

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(400)]
ONCE_EACH = list(range(1, 25))


def program_of(framework):
    return Path(__file__).with_name("frameworks") / f"with_{framework}.py"


@pytest.fixture(scope="session")
def under_torchrun(tmp_path_factory):
    """Return the results of an undisturbed run."""

    @functools.cache
    def run(framework, ranks, **variables):
        words = ["--standalone", f"--nproc-per-node={ranks}", program_of(framework)]
        output = subprocess.check_output(
            [sys.executable, "-m", TORCHRUN, *words],
            cwd=tmp_path_factory.mktemp("torchrun"),
            env=os.environ | {"OMP_NUM_THREADS": "1"} | variables,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert len(results_in(output)) == ranks
        return results_in(output)

    return run


class Runs:
    """Runs of one framework's program that share a state directory and a working directory."""

    def __init__(self, launch, under_torchrun, folder, framework, ranks=2, **variables):
        self._launch, self._variables, self.work = launch, variables, folder / "work"
        self._expected = functools.partial(under_torchrun, framework, ranks, **variables)
        self.state = folder / "state"
        self._line = f"--no-standby --in-place --state-dir {self.state} --nproc-per-node {ranks} {program_of(framework)}"
        self.work.mkdir()

    def start(self, options="", **settings):
        # Without a request, there is a snapshot only after the first step and then rarely.
        variables = {
            "DISTROML_SNAPSHOT_EVERY": 7,
            "OMP_NUM_THREADS": 1,
            **self._variables,
            **settings,
        }
        environment = {name: str(value) for name, value in variables.items()}
        return self._launch(f"{options} {self._line}", "", env=environment, cwd=self.work)

    def finish(self, **settings):
        """Run the command once more, and check that it ends like an undisturbed run."""
        run = self.start(**settings)
        run.exits(0)
        assert results_in(run.out) == self._expected(), run.err
        assert [*map(int, (self.work / "log.txt").read_text().split())] == ONCE_EACH
        return run


@pytest.fixture
def runs_of(launch, under_torchrun, tmp_path):
    return functools.partial(Runs, launch, under_torchrun, tmp_path)


def first_update_of(run):
    return updates_in(run.out)[0]


def signalled(run, after, send):
    """Signal a run after an update, and return the step that it has kept."""
    run.prints(f"update {after}.")
    send(run)
    run.exits(1)
    kept = int(re.search(r"continues from step (\d+)", run.err)[1])
    assert kept >= after, run.err
    return kept


@pytest.mark.integration
def test_survivors_outlast_a_kill_before_and_after_a_signal(runs_of):
    runs = runs_of("trainer", WIDTH="640")  # large enough for live snapshots
    first = runs.start(KILL="1:4", PAUSE=0.2)
    kept = signalled(first, 10, lambda run: signal_all(run, signal.SIGTERM))
    assert updates_in(first.out) == ONCE_EACH[:kept]
    last = runs.finish(KILL="1:20")
    assert updates_in(last.out) == ONCE_EACH[kept:]
    for run in (first, last):
        assert "rank 1 recovers in place" in run.err
        assert "copies all weights" not in run.err
        assert "despite --in-place" not in run.err


@pytest.mark.parametrize(
    ("ranks", "variables", "number", "exception"),
    [
        (2, {}, signal.SIGTERM, "SIGTERMException"),
        (1, {}, signal.SIGINT, "KeyboardInterrupt"),
        (2, {"FSDP": "1"}, signal.SIGTERM, "SIGTERMException"),
    ],
    ids=["ddp", "alone", "fsdp2"],
)
def test_lightning_handles_the_signal_and_goes_on_in_the_same_folder(
    runs_of, ranks, variables, number, exception
):
    runs = runs_of("lightning", ranks, **variables)
    first = runs.start(PAUSE=0.2)
    kept = signalled(first, 10, lambda run: run.process.send_signal(number))
    assert f"Lightning handles {exception}" in first.out, first.err
    assert first_update_of(runs.finish()) == kept + 1
    assert [folder.name for folder in runs.work.glob("logs/*/*")] == ["version_0"]
    assert [path.name for path in runs.work.rglob("*.ckpt")] == ["epoch=2-step=24.ckpt"]


def test_lightning_keeps_one_table_in_its_first_dated_folder(runs_of):
    runs = runs_of("lightning", LOGS="logs/%H-%M-%S", FLUSH="1")
    first = runs.start(KILL="0:5", PAUSE=0.2)
    signalled(first, 9, lambda run: run.process.send_signal(signal.SIGTERM))
    (last := runs.start(KILL="0:22")).exits(0)
    (table,) = runs.work.rglob("metrics.csv")
    rows = csv.DictReader(table.read_text().splitlines())
    assert [int(row["step"]) + 1 for row in rows if row["loss"]] == ONCE_EACH
    assert "lost with their node" not in first.err + last.err


def test_the_settings_that_lightning_writes_before_its_first_step_are_the_confirmed_ones(runs_of):
    runs = runs_of("lightning", 1)
    runs.start(FAIL=12).exits(1)
    runs.start("--accept-changes", EPOCHS=4).exits(0)
    assert (runs.work / "logs/lightning_logs/version_0/settings.txt").read_text() == "4\n"


def test_an_error_in_a_step_keeps_the_last_snapshot(runs_of):
    runs = runs_of("accelerate")
    runs.start(FAIL=12).exits(1)
    assert first_update_of(runs.finish()) == 9


def test_an_error_after_the_training_of_one_rank_repeats_one_step(runs_of):
    runs = runs_of("trainer", 1)
    runs.start(FAIL="end").exits(1)
    assert updates_in(runs.finish().out) == [24]


def test_when_all_ranks_are_lost_they_restart_from_memory(runs_of):
    run = runs_of("accelerate").finish(KILL="0:12 1:12")
    assert "the state of step 8 comes from memory" in run.err


def test_a_hang_after_a_recovery_keeps_the_snapshot_of_the_new_ranks(runs_of):
    runs = runs_of("accelerate")
    run = runs.start("--shutdown-timeout 8", KILL="1:4", HANG=9)
    run.prints("update 9.")
    run.process.terminate()
    run.exits(1)
    assert "rank 1 recovers in place" in run.err
    assert first_update_of(runs.finish()) in (6, 7)


def test_snapshots_give_way_once_a_replay_has_shown_that_they_lack_state(runs_of):
    run = runs_of("accelerate", HIDDEN="1", SAVE="1").start(KILL="1:12")
    run.exits(0)
    assert "a snapshot would lack the same state" in run.err
    assert updates_in(run.out)[-24:] == ONCE_EACH


def test_a_later_checkpoint_of_the_script_wins(runs_of):
    runs = runs_of("trainer", 1)
    runs.start(SAVE=4, FAIL=6).exits(1)
    shutil.copytree(runs.state, earlier := runs.state.with_name("earlier"))
    later = runs.start(SAVE=4, FAIL=10, RESUME="out/checkpoint-4")
    later.exits(1)
    assert "the state of step 4 comes from" in later.err
    shutil.rmtree(runs.state)
    earlier.rename(runs.state)
    last = runs.start(SAVE=4, RESUME="out/checkpoint-8")
    last.exits(0)
    assert "is older than the script's own save" in last.err
    assert updates_in(last.out) == ONCE_EACH[8:]


@pytest.mark.parametrize(
    ("framework", "variables"), [("trainer", {"SAVE": "11"}), ("lightning", {"FSDP": "1"})]
)
def test_a_passing_nan_is_undone(runs_of, framework, variables):
    run = runs_of(framework, **variables).finish(NAN="1:10:0")
    assert re.search(r"first on rank 1 .* but not when the ranks repeated that", run.story), run.err


def test_a_nan_that_recurs_is_named_with_the_batches_of_its_step(runs_of):
    run = runs_of("trainer").start(NAN="1:11")
    run.exits(0)
    assert re.search(r"in step 11, first on rank 1 .* also when", run.story), run.err
    assert re.findall(r"rank 1 took batch (\d+) of", run.story) == ["5", "6"]
