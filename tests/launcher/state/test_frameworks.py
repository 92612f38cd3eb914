"""A framework's script under ``--in-place`` and ``--state-dir`` keeps its survivors, and its state beyond the run."""

import contextlib
import csv
import functools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.launcher.rendezvous.network import bound
from tests.launcher.launches import TIMEOUT_S, TORCHRUN, until
from tests.launcher.rendezvous.copies import Copies
from tests.launcher.state.conftest import results_in, updates_in
from tests.launcher.state.test_endings import signal_all
from tests.programs import catalog
from tests.suite.scratch import scratch_directory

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


# --- on another number of ranks ---

ON_ANY_RANKS = Path(__file__).with_name("frameworks") / "on_any_ranks.py"


def variables_of(framework, variant):
    own = dict(word.split("=") for word in variant.split())
    common = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ON_ANY_RANKS.parent)}
    return common | {"FRAMEWORK": framework, "DISTROML_SNAPSHOT_EVERY": "1"} | own


def command_of(variables):
    """Return the program, behind the one that makes Accelerate shard on CPUs if it needs that."""
    shards = "FSDP" in variables and variables["FRAMEWORK"] != "lightning"
    return f"{Path(catalog.__file__).with_name('code') / 'on_cpu.py'} " * shards + str(ON_ANY_RANKS)


class Course:
    """What the runs of ``on_any_ranks.py`` have printed. A repeated step counts as it last was."""

    def __init__(self, *outputs):
        text, parts = "".join(outputs), {}
        self.ranks, self.rates = {}, {}
        for step, ranks, rank, rate, samples in map(json.loads, re.findall(r"took (\[.*\])", text)):
            self.ranks[step], self.rates[step], parts[step, rank] = ranks, rate, samples
        self.samples = {
            step: sorted(sample for rank in range(ranks) for sample in parts[step, rank])
            for step, ranks in self.ranks.items()
        }
        self.validations = {*re.findall(r"validation after (\d+)", text)}
        self.losses = {
            step: float(loss) for step, loss in re.findall(r"loss of step (\d+): (\S+)", text)
        }
        self.weights = json.loads(re.findall(r"weights (\[.*\])", text)[-1])

    def check_against(self, unbroken):
        assert (self.samples, self.validations) == (unbroken.samples, unbroken.validations)
        assert self.rates == pytest.approx(unbroken.rates)
        assert self.losses == pytest.approx(unbroken.losses, abs=1e-3)
        assert self.weights == pytest.approx(unbroken.weights, abs=1e-5)


@pytest.fixture
def unbroken(launch):
    def run(variables, ranks):
        line = f"--standalone --nproc-per-node {ranks} {command_of(variables)}"
        (started := launch(line, "", by=TORCHRUN, env=variables)).exits(0)
        return Course(started.out)

    return run


@pytest.fixture
def through(launch, tmp_path):
    """Run one command for each number of ranks and its own variables. An error ends all but the last."""

    def run(variables, *commands):
        (work := tmp_path / "work").mkdir()
        runs = []
        for ranks, _, own in (command.partition(" ") for command in commands):
            options = f"--no-standby --in-place --state-dir {tmp_path / 'state'} --accept-changes"
            restarts = f"--max-restarts {int('KILL' in own)}"
            line = f"{options} {restarts} --nproc-per-node {ranks} {command_of(variables)}"
            environment = variables | dict(word.split("=") for word in own.split())
            runs.append(launch(line, "", env=environment, cwd=work))
            runs[-1].exits(int("FAIL" in own))
        return Course(*(one.out for one in runs)), "".join(one.err for one in runs)

    return run


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("framework", "variant", "commands"),
    [
        pytest.param("trainer", "", ("2 FAIL=12", "1"), marks=pytest.mark.integration),
        ("trainer", "STREAM=1 STEPS=20", ("2 FAIL=4", "3 KILL=1:6 FAIL=13", "3 FAIL=17", "1")),
        ("trainer", "STREAM=1 STEPS=20", ("1 FAIL=4", "2")),
        ("trainer", "FSDP=1 SIZE=108", ("3 FAIL=8", "2")),
        ("lightning", "ACCUMULATION=2 BATCH=3", ("1 FAIL=19", "2 KILL=1:21 FAIL=33", "1")),
        ("lightning", "FSDP=1 STREAM=1 STEPS=20", ("2 FAIL=3", "2 FAIL=6", "1")),
        ("lightning", "DIVIDES=1", ("2 FAIL=11", "1")),
        ("accelerate", "", ("2 FAIL=11", "1 KILL=0:13 FAIL=17", "2")),
        ("accelerate", "STEPS=20 ACCUMULATION=2", ("1 FAIL=11", "2 KILL=1:13 FAIL=15", "1")),
        ("accelerate", "FSDP=1", ("2 FAIL=11", "1")),
    ],
    ids=lambda value: value if isinstance(value, str) else "-".join(word[0] for word in value),
)
def test_other_ranks_take_the_same_steps(through, unbroken, framework, variant, commands):
    variables = variables_of(framework, variant)
    course, said = through(variables, *commands)
    course.check_against(unbroken(variables, commands[0][0]))
    assert "each step has the same" in said
    assert "but others" not in said


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("framework", "variant"), [("trainer", "BATCH=12"), ("lightning", "FSDP=1 ACCUMULATION=2")]
)
def test_a_rehearsal_has_the_batches_of_the_new_ranks(
    launch, unbroken, tmp_path, framework, variant
):
    variables = variables_of(framework, variant)
    (work := tmp_path / "work").mkdir()

    def start(options, **own):
        line = f"--in-place --state-dir {tmp_path / 'state'} {options} {command_of(variables)}"
        return launch(line, "", env=variables | own, cwd=work)

    (first := start("--no-standby --max-restarts 0", FAIL="4")).exits(1)
    last = start(
        "--accept-changes --nproc-per-node 2", AWAITS_KILL="1:14", DISTROML_REHEARSE_AFTER="0"
    )
    last.prints("awaits its kill")
    until(lambda: "".join(last.worker_logs()).count("has rehearsed, and is warm") >= 2, 300)
    os.kill(int(re.search(r"process (\d+) awaits", last.out)[1]), signal.SIGKILL)
    last.exits(0)
    Course(first.out, last.out).check_against(unbroken(variables, 1))
    assert len({*re.findall(r"process (\d+) has come", last.out)}) == 1, last.err


def test_a_trainer_finishes_its_epochs_if_the_ranks_do_not_divide_its_batch(through):
    course, said = through(variables_of("trainer", "BATCH=7 SIZE=42"), "1 FAIL=9", "2")
    assert "the global batch rises from 7 to 8 samples" in said
    seen = [sample for step in sorted(course.samples) for sample in course.samples[step]]
    assert {*seen[42:-48]} == {*seen[-48:]} == {*range(42)}
    assert [*course.samples] == [*range(1, 20)]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_a_run_goes_on_without_a_lost_host_and_takes_it_back(unbroken, framework):
    variables = variables_of(framework, "")
    pauses = {"AWAITS_KILL": "1:6", "AWAITS_GROWTH": "11", "DISTROML_SNAPSHOT_EVERY": "4"}
    with (
        scratch_directory() as directory,
        contextlib.closing(Copies(directory)) as copies,
        bound("127.0.0.1", 0) as reserved,
    ):
        shutil.copy(ON_ANY_RANKS, copies.directory / "train.py")
        shutil.copy(ON_ANY_RANKS.with_name("habits.py"), copies.directory)
        meeting = f"--master-addr 127.0.0.1 --master-port {reserved.getsockname()[1]}"

        def start(name, number):
            words = f"--nnodes 1:2 --in-place --no-standby {meeting} --node-rank {number}"
            own = variables | pauses | {"GLOO_SOCKET_IFNAME": "lo", "PAUSE": "0.1"}
            copies.start(name, words, **own)

        start("a", 0), start("b", 1)
        copies.says("b", "awaits its kill")
        copies.kill("b")
        copies.says("a", "it awaits a host")
        start("b2", 1)
        assert copies.exit_codes("a", "b2") == [0, 0], copies.output("a")
        said, course = copies.output("a"), Course(*map(copies.output, ("b", "a", "b2")))
    course.check_against(unbroken(variables, 2))
    assert [course.ranks[step] for step in (1, 11, 24)] == [2, 1, 2], said
